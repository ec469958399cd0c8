"""The state directory: where it is, and its replica of the lasting channels."""
