"""A process with a node starts, forks and ends cleanly, also when it lacks resources."""
