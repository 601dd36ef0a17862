"""Parses the text form of requirements and Kubernetes label selectors, and gives hints for syntax errors."""
