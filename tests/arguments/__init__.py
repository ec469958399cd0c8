"""The tests of `arguments/`."""
