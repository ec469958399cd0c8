"""The tests of `runtime/io`."""
