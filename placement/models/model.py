"""`Model`: a language model with the figures that are known of it, and how a task uses it.

`name_parser` and `wire/requests` build it; `need` computes its memory.
"""

from __future__ import annotations

import enum
import re
from typing import NamedTuple

import attrs

from ...capabilities.engines.model_shape import ModelShape
from ...capabilities.engines.state import StoredModel

_NOT_IN_KEY = re.compile(r"^.*/|:latest$|\.gguf$|[-_: ]")


class Tuning(enum.StrEnum):
    """Methods of fine-tuning, from the largest need to the smallest."""

    FULL = "full"
    LORA = "lora"
    QLORA = "qlora"


class Engine(enum.StrEnum):
    """The programs whose defaults are known."""

    OLLAMA = "ollama"
    LLAMA_CPP = "llama.cpp"
    VLLM = "vllm"


CACHE_BITS = {
    "f32": 32.0, "f16": 16.0, "bf16": 16.0, "q8_0": 8.5, "q5_1": 6.0, "q5_0": 5.5, "q4_1": 5.0, "q4_0": 4.5,
    "iq4_nl": 4.5, "fp8": 8.0, "nvfp4": 4.5,
}  # fmt: skip
"""Bits of one number in each type of cache, with its share of the block's scale."""


class Attention(NamedTuple):
    """The dimensions of a model whose layers are all alike. A `ModelShape` says more, and wins."""

    layers: int
    heads: int
    kv_heads: int
    key_length: int = 128
    value_length: int = 128


@attrs.frozen(kw_only=True, cache_hash=True)
class Model:
    """A model and its use. A figure that is 0, empty or None is unknown, and `need` assumes the usual one.

    `active_parameters`: those that a mixture of experts uses for one token. `weights_mb`: size of the files. `context`:
    in tokens. `tuning`: None for inference. `is_given`: False if the name was picked out of a sentence.
    """

    name: str = ""
    parameters: int = 0
    active_parameters: int = 0
    weights_mb: int = 0
    quantisation: str = ""
    bits: float = 0.0
    """For each weight on average, where only some of them are quantised."""
    attention: Attention | None = None
    shape: ModelShape | None = None
    max_context: int = 0
    """The model's own context: the most that it was trained for."""
    context: int = 0
    tuning: Tuning | None = None
    is_given: bool = True
    engine: Engine | None = None
    """The program that runs it. Its defaults then apply, instead of the usual ones."""
    flash_attention: bool = True
    key_type: str = ""
    """The type of the cached keys, from `CACHE_BITS`; empty for 16 bits."""
    value_type: str = ""
    parallel: int = 0
    """The sequences that are served at once. In ollama each has the whole `context`; in other engines they share it."""
    gpu_fraction: float = 0.0
    """The part of each GPU to which vLLM is limited; 0 if its command sets none."""
    replicas: int = 1
    """The copies among which the task's GPUs are divided. Each needs all weights."""
    may_split: bool = True
    """False if vLLM's command uses one GPU, however large the model is."""
    keeps_context: bool = False
    """True if llama.cpp is told to take the model's own context, and so does not lower it."""
    pins_layers: bool = False
    """True if llama.cpp is told to put all layers on GPUs, and so does not offload."""
    is_count_guessed: bool = False
    """True if `parameters` was estimated from files of an unknown type."""

    @property
    def has_parameter_count(self) -> bool:
        """False if the number of parameters is a guess. Without a quantisation, the files' size does not tell it."""
        return not self.is_count_guessed and bool(self.parameters or self.quantisation or not self.weights_mb)

    @property
    def has_size(self) -> bool:
        return self.parameters > 0 or self.weights_mb > 0

    def with_stored_metadata(self, stored: StoredModel) -> Model:
        """Returns the model with the figures that an engine reports of it."""
        dimensions = (stored.layers, stored.heads, stored.kv_heads, stored.key_length, stored.value_length)
        shaped = attrs.evolve(
            self,
            parameters=stored.parameters or self.parameters,
            is_count_guessed=self.is_count_guessed and not stored.parameters,
            attention=attention_from_dimensions(*dimensions),
            shape=stored.shape,
            max_context=stored.context or 0,
        )
        if self.engine is Engine.VLLM:  # it loads other files of the same model
            return shaped
        return attrs.evolve(
            shaped, weights_mb=stored.size_mb or 0, quantisation=stored.quantisation or self.quantisation
        )


def attention_from_dimensions(*dimensions: int | None) -> Attention | None:
    """Returns the attention with these fields; None if layers, heads or KV heads are unknown."""
    layers, heads, kv_heads, key_length, value_length = dimensions
    if not (layers and heads and kv_heads):
        return None
    usual = Attention(layers, heads, kv_heads)
    return usual._replace(key_length=key_length, value_length=value_length or key_length) if key_length else usual


def normalise_model_name(name: str) -> str:
    """Returns the form in which names are compared: `meta/Llama-3.3-70B` and `llama3.3:70b` are the same model."""
    return _NOT_IN_KEY.sub("", name.lower())
