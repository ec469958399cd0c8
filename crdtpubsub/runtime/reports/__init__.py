"""Notices and log records."""
