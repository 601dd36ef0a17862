"""`ModelShape`: the dimensions of a language model that decide its memory beside the weights.

A model is a stack of layers of several kinds, and the shape has their sums. `gguf_shape` builds it from GGUF keys, the
client from `config.json`; `placement/models/need` computes the memory.
"""

from collections.abc import Iterable
from typing import NamedTuple


class ModelShape(NamedTuple):
    """Each figure is an int from 0 to `FIGURE_LIMIT`, and 0 is none or unknown. Later releases may append fields.

    `keys`, `values`: the numbers that one token adds to the cache, in all layers that see the whole context.
    `window_keys`, `window_values`: the same in the layers that see only the last `window` tokens.
    `state`: the numbers that recurrent layers keep for one sequence, however long it is.
    `heads`, `width`, `vocabulary`: decide the scratch.
    """

    heads: int = 0
    keys: int = 0
    values: int = 0
    window: int = 0
    window_keys: int = 0
    window_values: int = 0
    state: int = 0
    width: int = 0
    vocabulary: int = 0


class Layer(NamedTuple):
    """The numbers that one layer caches for each token, and for each sequence."""

    keys: int = 0
    values: int = 0
    slides: bool = False
    state: int = 0


def stacked(layers: Iterable[Layer], *, heads: int, window: int, width: int, vocabulary: int) -> ModelShape:
    """Returns the shape of these layers. Without a `window`, those that slide see the whole context."""
    every = list(layers)
    sliding = [layer for layer in every if layer.slides and window]
    window_keys, window_values = sum(layer.keys for layer in sliding), sum(layer.values for layer in sliding)
    return ModelShape(
        heads=heads,
        keys=sum(layer.keys for layer in every) - window_keys,
        values=sum(layer.values for layer in every) - window_values,
        window=window if sliding else 0,
        window_keys=window_keys,
        window_values=window_values,
        state=sum(layer.state for layer in every),
        width=width,
        vocabulary=vocabulary,
    )


def uniform_shape(layers: int, heads: int, kv_heads: int, key_length: int = 128, value_length: int = 0) -> ModelShape:
    """Returns the shape of a model whose layers all see the whole context."""
    cached = layers * kv_heads
    return ModelShape(heads, cached * key_length, cached * (value_length or key_length))
