"""Fuzzing with malformed bytes and frames: `python -m tests.fuzz --help`."""
