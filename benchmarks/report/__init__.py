"""Tables and documentation pages, rendered from JSON lines."""
