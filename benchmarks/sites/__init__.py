"""The parts of `benchmarks.large_site`."""
