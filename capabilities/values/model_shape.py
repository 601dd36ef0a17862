"""The module path that pickles of all releases name. Import from `engines/model_shape` instead."""

from ..engines.model_shape import ModelShape

__all__ = ["ModelShape"]
