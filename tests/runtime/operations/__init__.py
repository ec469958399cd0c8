"""The tests of `runtime/operations`."""
