"""The outgoing queues of all links, shared by the running node and the simulator."""
