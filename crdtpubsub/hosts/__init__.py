"""What the programs that host a node need: exit and fork hooks, uWSGI, RQ and notebooks."""
