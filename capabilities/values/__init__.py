"""Defines label values and their units, the registry of well-known labels, device groups, and the package's errors."""
