"""The tests of `runtime/storage`."""
