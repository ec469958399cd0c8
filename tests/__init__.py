"""The tests. `python -m tests` runs the quick ones, and `--rest` the others."""
