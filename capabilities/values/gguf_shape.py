"""Computes a `ModelShape` from the keys of a GGUF header, by the rules with which llama.cpp sizes its cache.

The keys come from a file, or from ollama's `model_info`. They are not trusted: one of the wrong type counts as absent.
"""

from collections.abc import Mapping
from typing import cast

from .model_shape import Layer, ModelShape, stacked

# Limits far above any model's figures. They keep the products below `FIGURE_LIMIT`.
MAX_LAYERS = 1 << 10
_MAX_FIGURE = 1 << 24
_MAX_SUM = 1 << 48

# Every nth layer of these architectures sees the whole context, and the others slide. Their files need not say so.
_PERIODS = {
    "gemma2": 2, "gemma3": 6, "gemma3n": 5, "gemma4": 6, "gemma-embedding": 6, "gpt-oss": 2, "gptoss": 2, "cohere2": 4,
    "llama4": 4, "exaone4": 4, "exaone-moe": 4, "olmo2": 4, "olmo3": 4, "afmoe": 4, "plamo3": 8, "smallthinker": 4,
}  # fmt: skip
# The windows of architectures whose files need not give one.
_WINDOWS = {"gemma2": 4096, "llama4": 8192}


class _Keys:
    """The keys of one architecture, without its name in front."""

    def __init__(self, header: Mapping[str, object]) -> None:
        self._header = header
        architecture = header.get("general.architecture")
        self.architecture = architecture if isinstance(architecture, str) else ""

    def has(self, key: str) -> bool:
        return f"{self.architecture}.{key}" in self._header

    def each(self, key: str) -> list[int]:
        """Returns the value for each layer; empty unless the key has such a list."""
        value = self._header.get(f"{self.architecture}.{key}")
        items = cast("list[object]", value) if isinstance(value, (list, tuple)) else []
        numbers = [int(item) for item in items if isinstance(item, int) and 0 <= item <= _MAX_FIGURE]
        return numbers if len(numbers) == len(items) else []

    def one(self, key: str, default: int = 0) -> int:
        value = self._header.get(f"{self.architecture}.{key}")
        return value if type(value) is int and 0 <= value <= _MAX_FIGURE else default

    def by_layer(self, key: str, layers: int, default: int = 0) -> list[int]:
        each = self.each(key)
        return [each[at % len(each)] for at in range(layers)] if each else [self.one(key, default)] * layers


def shape_from_gguf(header: Mapping[str, object], vocabulary: int = 0) -> ModelShape | None:
    """Returns the shape; None if the keys do not give it. `vocabulary`: the number of tokens, if the caller knows it."""
    keys = _Keys(header)
    count, width = keys.one("block_count"), keys.one("embedding_length")
    if not 0 < count <= MAX_LAYERS:
        return None
    heads = max(keys.by_layer("attention.head_count", count))
    window = keys.one("attention.sliding_window", _WINDOWS.get(keys.architecture, 0))
    layers = _layers(keys, count, heads, width)
    shape = stacked(layers, heads=heads, window=window, width=width, vocabulary=keys.one("vocab_size", vocabulary))
    return shape if 0 < shape.keys + shape.window_keys + shape.state and max(shape) <= _MAX_SUM else None


def _layers(keys: _Keys, count: int, heads: int, width: int) -> list[Layer]:
    # ollama reports null for a long list. The heads of attention would be no substitute for it.
    if keys.has("attention.head_count_kv") and not any(keys.by_layer("attention.head_count_kv", count, -1)[0] + 1 for _ in (0,)):
        return []
    kv_heads = keys.by_layer("attention.head_count_kv", count, heads)
    key = keys.one("attention.key_length") or (width // heads if heads else 0)
    value = keys.one("attention.value_length") or key
    if keys.has("attention.key_length_mla"):
        value = 0
    state, interval = _state(keys), keys.one("full_attention_interval")
    layers: list[Layer] = []
    for at, slides in enumerate(_sliding(keys, count)):
        cached = 0 if interval and (at + 1) % interval else kv_heads[at]
        if not cached:
            layers.append(Layer(state=state))
        elif slides:
            lengths = keys.one("attention.key_length_swa", key), keys.one("attention.value_length_swa", value)
            layers.append(Layer(cached * lengths[0], cached * lengths[1], slides=True))
        else:
            layers.append(Layer(cached * key, cached * value))
    return layers


def _sliding(keys: _Keys, count: int) -> list[bool]:
    pattern = "attention.sliding_window_pattern"
    if keys.each(pattern):
        return [bool(slides) for slides in keys.by_layer(pattern, count)]
    period = keys.one(pattern) or _PERIODS.get(keys.architecture, 1)
    return [bool((at + 1) % period) for at in range(count)]


def _state(keys: _Keys) -> int:
    inner, size = keys.one("ssm.inner_size"), keys.one("ssm.state_size")
    return size * inner + max(0, keys.one("ssm.conv_kernel") - 1) * (inner + 2 * keys.one("ssm.group_count") * size)
