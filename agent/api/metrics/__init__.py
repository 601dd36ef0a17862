"""Metrics: their declarations, and their text formats for Prometheus."""
