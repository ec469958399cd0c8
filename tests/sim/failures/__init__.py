"""A cluster detects failed nodes and links, and heals."""
