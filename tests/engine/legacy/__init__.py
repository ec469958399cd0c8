"""The tests of `engine/legacy`."""
