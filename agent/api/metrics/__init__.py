"""Provides the classes for declaring metrics, and encodes metrics in the text formats of Prometheus."""
