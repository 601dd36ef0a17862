"""The context that each engine takes when it is told none, and how it is told one."""

from __future__ import annotations

import bisect
import functools
from collections.abc import Iterator

import attrs

from .model import Engine, Model
from .need import DEFAULT_CONTEXT, estimate_model_memory, has_kv_cache, known_max_context, max_context_or_default

# ollama's context from this many MiB of all GPUs of the machine on, used or not.
_OLLAMA_CONTEXTS = ((47 << 10, 256 << 10), (23 << 10, 32 << 10), (0, DEFAULT_CONTEXT))
# llama-server lowers its context in steps, until it leaves this many MiB of a GPU free.
_MARGIN_MB = 1024
_STEP = 1024
_CACHED = 4096

VLLM_DEFAULT_FRACTION = 1.0
"""The part of each GPU that vLLM 0.36 may fill unless it is limited (`CacheConfig.gpu_memory_utilization`)."""
VLLM_WHOLE_GPU_FRACTION = 0.9
"""The least default of any release. From this part on, vLLM gets the whole GPU."""

_NAMES = {Engine.OLLAMA: "ollama", Engine.LLAMA_CPP: "llama.cpp", Engine.VLLM: "vLLM"}
_SETTINGS = {
    Engine.OLLAMA: "set num_ctx, or OLLAMA_CONTEXT_LENGTH={} for the server",
    Engine.LLAMA_CPP: "pass -c {}",
    Engine.VLLM: "pass --max-model-len {}",
}


def context_depends_on_memory(model: Model) -> bool:
    """Returns True if the engine chooses the context by the memory that it finds."""
    is_open = not (model.context or model.keeps_context) and model.tuning is None
    return is_open and model.engine in (Engine.OLLAMA, Engine.LLAMA_CPP) and has_kv_cache(model)


def ollama_default_context(model: Model, gpus_mb: int) -> int:
    """Returns ollama's context on a machine whose GPUs have this much memory together."""
    context = next(context for least, context in _OLLAMA_CONTEXTS if gpus_mb >= least)
    return min(context, max_context_or_default(model))


def llama_cpp_context_for_memory(model: Model, free_mb: int) -> int:
    """Returns the context that llama-server takes in this much memory: the model's own, or less, but at least 4k."""
    own = max_context_or_default(model)
    contexts = range(min(own, DEFAULT_CONTEXT), own, _STEP)
    total_mb = functools.partial(_need_mb_with_context, model)
    if not contexts or total_mb(own) <= free_mb - _MARGIN_MB:
        return own
    return contexts[max(0, bisect.bisect(contexts, free_mb - _MARGIN_MB, key=total_mb) - 1)]


@functools.lru_cache(_CACHED)
def _need_mb_with_context(model: Model, context: int) -> int:
    """The searches for all amounts of free memory meet the same few contexts."""
    return estimate_model_memory(attrs.evolve(model, context=context)).total_mb


def shorter_contexts(context: int, minimum: int) -> Iterator[int]:
    """Yields the powers of two below `context`, down to `minimum`."""
    shorter = 1 << (context - 1).bit_length()
    while (shorter := shorter // 2) >= minimum:
        yield shorter


def context_setting_hint(model: Model) -> str:
    """Says how the model's engine is given the model's context; empty without an engine."""
    return "" if model.engine is None else _SETTINGS[model.engine].format(model.context)


def context_origin_text(model: Model, context: int) -> str:
    """Says where a context comes from that the caller did not give; empty if from no engine."""
    if model.engine is None or model.context:
        return ""
    if context == max_context_or_default(model) and not known_max_context(model):
        return " if that is the model's own"
    is_lowered = model.engine is Engine.LLAMA_CPP and context < max_context_or_default(model)
    return " as llama.cpp lowers it to fit" if is_lowered else f" by {_NAMES[model.engine]}'s default"
