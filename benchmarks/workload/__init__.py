"""The parts of `benchmarks.workloads`."""
