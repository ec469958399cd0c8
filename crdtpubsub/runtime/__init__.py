"""The running node: drives the engine with real sockets and a real clock."""
