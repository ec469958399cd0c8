"""Events, the log and errors report what has happened, and nothing else."""
