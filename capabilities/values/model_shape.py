"""Re-exports `ModelShape` under the module name that its pickles use. New code imports `engines/model_shape`.

Releases 0.3 to 0.15 defined the class here, and later releases still write this module's name into pickles.
"""

from ..engines.model_shape import ModelShape

__all__ = ["ModelShape"]
