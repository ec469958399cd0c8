"""What all benchmarks share: processes, roles, questions, statistics and output."""
