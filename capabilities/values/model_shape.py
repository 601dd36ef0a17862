"""Keeps the old module name of `ModelShape`, which pickles use. New code imports it from `engines/model_shape`."""

from ..engines.model_shape import ModelShape

__all__ = ["ModelShape"]
