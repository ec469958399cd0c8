"""All nodes list the same members, and removals keep their place among the messages."""
