"""The tests of `engine/messaging`."""
