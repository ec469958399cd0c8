"""Benchmarks, one per file. Run them from the repository root: `python -m benchmarks`."""
