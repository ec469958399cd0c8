"""The tests. `python -m tests` runs the quick ones, and `--slow` the others."""
