"""What callers do under the node's lock."""
