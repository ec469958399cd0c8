"""A chat on Django Channels; chat.py explains how to start it."""
