"""The former place of `about_model`."""

from .placement import about_model

__all__ = ["about_model"]
