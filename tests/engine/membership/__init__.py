"""The tests of `engine/membership`."""
