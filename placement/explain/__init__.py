"""Explains the result of a placement or query: reasons against nodes, near misses, advice and warnings."""
