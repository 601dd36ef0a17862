"""Computes a `ModelShape` from the keys of a GGUF header, by the rules with which llama.cpp sizes its cache.

The keys come from a file, or from ollama's `model_info`.
"""

from collections.abc import Iterator, Mapping

from .model_shape import (
    MAX_LAYERS,
    Layer,
    ModelMetadata,
    ModelShape,
    compressed_layers,
    mamba_state_size,
    shape_from_layers,
)

# Maps an architecture to n, where every nth layer attends to the whole context and the others use a sliding window. 0
# means that all layers use the window. llama.cpp has these values built in, so GGUF files may omit them.
_FULL_ATTENTION_PERIODS = {
    "afmoe": 4, "cohere2": 4, "deepseek4": 0, "exaone-moe": 4, "exaone4": 4, "gemma2": 2, "gemma3": 6, "gemma3n": 5,
    "gemma4": 6, "gpt-oss": 2, "laguna": 4, "llama4": 4, "olmo2": 4, "plamo3": 8, "smallthinker": 4,
    "gptoss": 2, "olmo3": 4,  # ollama's names
}  # fmt: skip
# The default size in tokens of the sliding attention window, by architecture.
_DEFAULT_WINDOWS = {"gemma2": 4096, "llama4": 8192}
# Maps a hybrid architecture to n, where every nth layer has attention and the other layers are recurrent.
_ATTENTION_INTERVALS = {"qwen3next": 4, "qwen35": 4, "qwen35moe": 4}
# The architecture in which each layer has both attention and a recurrent state.
_PARALLEL_HYBRID = "falcon-h1"
# Maps an architecture to the number of layers that have their own KV cache. Later layers reuse those caches.
_CACHING_LAYERS = {"gemma3n": 20}


def architecture_metadata(header: Mapping[str, object]) -> ModelMetadata:
    """Returns the GGUF header's entries for the model's architecture, without the prefix `<architecture>.`."""
    prefix = f"{header.get('general.architecture')}."
    return ModelMetadata({key.removeprefix(prefix): value for key, value in header.items() if key.startswith(prefix)})


def restore_layer_lists(header: Mapping[str, object], tensors: Mapping[str, object]) -> Mapping[str, object]:
    """Returns the keys with the lists by layer that ollama leaves out, as far as the shapes of the tensors show them.

    ollama sends them only together with the vocabulary, which has many MiB.
    """
    metadata, shapes, lists = architecture_metadata(header), ModelMetadata(tensors), dict[str, object]()
    count, heads = min(metadata.number("block_count"), MAX_LAYERS), metadata.number("attention.head_count")

    def outputs(tensor: str) -> list[int]:
        return [(shapes.number_list(f"blk.{at}.{tensor}.weight") or [0])[-1] for at in range(count)]

    usual = metadata.number("attention.key_length") or metadata.number("embedding_length") // (heads or 1)
    lengths, short = [usual] * count, metadata.number("attention.key_length_swa") or usual
    if short != usual and short in (norms := outputs("attn_q_norm")):
        lengths = [short if norm == short else usual for norm in norms]
        lists["attention.sliding_window_pattern"] = [length == short for length in lengths]
    widths = outputs("attn_kv_a_mqa" if metadata.number("attention.key_length_mla") else "attn_k")
    if usual and any(widths):
        lists["attention.head_count_kv"] = [width // length for width, length in zip(widths, lengths, strict=True)]
    prefix = header.get("general.architecture")
    return {**header, **{f"{prefix}.{key}": each for key, each in lists.items() if _is_list_omitted(metadata, key)}}


def _is_list_omitted(metadata: ModelMetadata, key: str) -> bool:
    return key in metadata.values and metadata.values[key] in (None, [])


def shape_from_gguf(header: Mapping[str, object], vocabulary: int = 0) -> ModelShape | None:
    """Returns the dimensions that determine a model's memory use, or None if its GGUF header lacks them.

    `vocabulary` is the number of tokens, used if the header does not give it.
    """
    metadata, architecture = architecture_metadata(header), str(header.get("general.architecture"))
    count, width = metadata.number("block_count"), metadata.number("embedding_length")
    if metadata.values.get("attention.causal") is False:
        return ModelShape()
    if _is_list_omitted(metadata, "attention.head_count_kv") or not 0 < count <= MAX_LAYERS:
        return None
    return shape_from_layers(
        _cache_layers(metadata, architecture, count),
        heads=max(metadata.numbers_by_layer("attention.head_count", count)),
        window=metadata.number("attention.sliding_window", default=_DEFAULT_WINDOWS.get(architecture, 0)),
        width=width,
        vocabulary=metadata.number("vocab_size") or vocabulary,
    )


def _cache_layers(metadata: ModelMetadata, architecture: str, count: int) -> Iterator[Layer]:
    heads = max(metadata.numbers_by_layer("attention.head_count", count))
    kv_heads = metadata.numbers_by_layer("attention.head_count_kv", count, heads)
    key = metadata.number("attention.key_length") or (metadata.number("embedding_length") // heads if heads else 0)
    value = metadata.number("attention.value_length") or key
    ratios, index = (
        metadata.number_list("attention.compress_ratios")[:count],
        metadata.number("attention.indexer.key_length"),
    )
    if ratios or metadata.number("attention.key_length_mla"):  # the one latent vector of a token is cached as its key
        value = 0
    yield from compressed_layers(ratios, key, index)
    lengths = {
        False: (key, value),
        True: (
            metadata.number("attention.key_length_swa") or key,
            metadata.number("attention.value_length_swa") or value,
        ),
    }
    state, sliding = _recurrent_state_size(metadata, heads), _sliding_window_flags(metadata, architecture, count)
    interval = metadata.number("full_attention_interval") or _ATTENTION_INTERVALS.get(architecture, 1)
    # In Nemotron H, a layer with a feed-forward block has nothing else.
    is_stateless = (
        metadata.numbers_by_layer("feed_forward_length", count)
        if architecture.startswith("nemotron_h")
        else [0] * count
    )
    own = count - metadata.number("attention.shared_kv_layers") - metadata.number("nextn_predict_layers")
    for at in range(min(count, _CACHING_LAYERS.get(architecture, own))):
        if kv_heads[at] and (at + 1) % interval == 0:
            key, value = lengths[sliding[at]]
            yield Layer(kv_heads[at] * key + (0 if ratios else index), kv_heads[at] * value, sliding[at])
            if architecture == _PARALLEL_HYBRID:
                yield Layer(state=state)
        elif not is_stateless[at]:
            yield Layer(state=state)


def _sliding_window_flags(metadata: ModelMetadata, architecture: str, count: int) -> list[bool]:
    pattern = "attention.sliding_window_pattern"
    if metadata.number_list(pattern):
        return [bool(slides) for slides in metadata.numbers_by_layer(pattern, count)]
    period = metadata.number(pattern, default=_FULL_ATTENTION_PERIODS.get(architecture, 1))
    return [not period or (at + 1) % period > 0 for at in range(count)]


def _recurrent_state_size(metadata: ModelMetadata, heads: int) -> int:
    """Returns how many numbers one recurrent layer keeps as its state for a sequence."""
    width, kernel = metadata.number("embedding_length"), metadata.number("ssm.conv_kernel")
    if size := metadata.number("wkv.head_size"):
        return width * (size + metadata.number("token_shift_count", default=2))
    if size := metadata.number("shortconv.l_cache"):
        return width * (size - 1)
    if size := metadata.number("kda.head_dim"):
        return mamba_state_size(heads * size, size, heads, kernel)
    return mamba_state_size(
        metadata.number("ssm.inner_size"), metadata.number("ssm.state_size"), metadata.number("ssm.group_count"), kernel
    )
