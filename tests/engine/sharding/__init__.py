"""The tests of `engine/sharding`."""
