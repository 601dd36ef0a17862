"""A job that its caller watches, as `shoal exec` does: streams, terminal and signals pass through."""
