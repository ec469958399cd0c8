"""The tests of `runtime/clients`."""
