"""A node starts, drains, closes, forks and exits cleanly, also when it lacks resources."""
