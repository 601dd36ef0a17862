"""Re-exports `ModelShape`, because pickles refer to it by this module. New code uses `engines/model_shape`."""

from ..engines.model_shape import ModelShape

__all__ = ["ModelShape"]
