"""What the manual guarantees, tested on the public API. Each folder is a group of guarantees."""
