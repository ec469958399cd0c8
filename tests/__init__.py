"""The tests. `python -m tests` runs the quick ones, `--medium` and `--slow` the others."""
