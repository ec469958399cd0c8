"""The state directory: where it is, its replica of the lasting channels, and its saved jobs."""
