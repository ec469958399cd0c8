"""Golden traces: scripts for the simulator, with the records that the nodes send."""
