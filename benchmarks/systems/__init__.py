"""The systems under test: one driver for each, and the registry that lists them."""
