"""The program of the processes. It uses only the public API, and records what it observes."""
