"""The tests of `engine/replication`."""
