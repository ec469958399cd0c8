"""Networks with injected faults for real processes, and drills of what real kernels add."""
