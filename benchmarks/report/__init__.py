"""Tables, plots and documentation pages, rendered from JSON lines."""
