"""Moved to `claim`."""

from .claim import new_id

__all__ = ["new_id"]
