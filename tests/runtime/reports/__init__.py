"""The tests of `runtime/reports`."""
