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
    """Returns a GGUF header with the per-layer lists that ollama omitted, as far as the tensor shapes imply them.

    ollama sends those lists only together with the vocabulary, which is many MiB in size.
    """
    metadata = architecture_metadata(header)
    tensor_shapes = ModelMetadata(tensors)
    layer_count = min(metadata.number("block_count"), MAX_LAYERS)
    heads = metadata.number("attention.head_count")
    restored: dict[str, object] = {}

    def output_sizes(tensor: str) -> list[int]:
        """Returns the last dimension of the named tensor in each layer, or 0 for a layer without that tensor."""
        shapes = (tensor_shapes.number_list(f"blk.{layer}.{tensor}.weight") for layer in range(layer_count))
        return [shape[-1] if shape else 0 for shape in shapes]

    # Work out which layers use sliding-window attention. That is possible if their key length differs from that of the
    # other layers, because the size of a layer's tensor `attn_q_norm` equals its key length.
    full_length = metadata.number("attention.key_length") or metadata.number("embedding_length") // (heads or 1)
    sliding_length = metadata.number("attention.key_length_swa") or full_length
    key_lengths = [full_length] * layer_count
    if sliding_length != full_length and sliding_length in (norm_sizes := output_sizes("attn_q_norm")):
        key_lengths = [sliding_length if size == sliding_length else full_length for size in norm_sizes]
        restored["attention.sliding_window_pattern"] = [length == sliding_length for length in key_lengths]

    # A layer's number of KV heads is the width of its key projection divided by its key length.
    key_widths = output_sizes("attn_kv_a_mqa" if metadata.number("attention.key_length_mla") else "attn_k")
    if full_length and any(key_widths):
        restored["attention.head_count_kv"] = [
            width // length for width, length in zip(key_widths, key_lengths, strict=True)
        ]

    architecture = header.get("general.architecture")
    omitted = {
        f"{architecture}.{key}": values for key, values in restored.items() if _is_present_but_empty(metadata, key)
    }
    return {**header, **omitted}


def _is_present_but_empty(metadata: ModelMetadata, key: str) -> bool:
    return key in metadata.values and metadata.values[key] in (None, [])


def shape_from_gguf(header: Mapping[str, object], vocabulary: int = 0) -> ModelShape | None:
    """Returns the dimensions that determine a model's memory use, or None if its GGUF header lacks them.

    `vocabulary` is the number of tokens, used if the header does not give it.
    """
    metadata, architecture = architecture_metadata(header), str(header.get("general.architecture"))
    count, width = metadata.number("block_count"), metadata.number("embedding_length")
    if metadata.values.get("attention.causal") is False:
        return ModelShape()
    if _is_present_but_empty(metadata, "attention.head_count_kv") or not 0 < count <= MAX_LAYERS:
        return None
    return shape_from_layers(
        _layer_cache_sizes(metadata, architecture, count),
        heads=max(metadata.numbers_by_layer("attention.head_count", count)),
        window=metadata.number("attention.sliding_window", default=_DEFAULT_WINDOWS.get(architecture, 0)),
        width=width,
        vocabulary=metadata.number("vocab_size") or vocabulary,
    )


def _layer_cache_sizes(metadata: ModelMetadata, architecture: str, layer_count: int) -> Iterator[Layer]:
    """Yields the size of each cache that a GGUF model keeps: KV caches for attention, and recurrent states."""
    heads = max(metadata.numbers_by_layer("attention.head_count", layer_count))
    kv_heads = metadata.numbers_by_layer("attention.head_count_kv", layer_count, heads)
    default_key_length = metadata.number("embedding_length") // heads if heads else 0
    key_length = metadata.number("attention.key_length") or default_key_length
    value_length = metadata.number("attention.value_length") or key_length

    compression_ratios = metadata.number_list("attention.compress_ratios")[:layer_count]
    index_length = metadata.number("attention.indexer.key_length")
    # Models with latent or compressed attention cache one vector per token instead of a key and a value. Count that
    # vector as the key, and count no value.
    if compression_ratios or metadata.number("attention.key_length_mla"):
        value_length = 0
    yield from compressed_layers(compression_ratios, key_length, index_length)
    if compression_ratios:
        index_length = 0  # the compressed caches already include the attention index

    sliding_key_length = metadata.number("attention.key_length_swa") or key_length
    sliding_value_length = metadata.number("attention.value_length_swa") or value_length
    state_size = _recurrent_state_size(metadata, heads)
    slides = _which_layers_use_sliding_window(metadata, architecture, layer_count)
    attention_interval = metadata.number("full_attention_interval") or _ATTENTION_INTERVALS.get(architecture, 1)
    # In Nemotron H, a layer with a feed-forward block has no recurrent state.
    is_stateless = [0] * layer_count
    if architecture.startswith("nemotron_h"):
        is_stateless = metadata.numbers_by_layer("feed_forward_length", layer_count)

    # Skip the last layers if they reuse the cache of earlier layers, or serve only multi-token prediction.
    uncached_count = metadata.number("attention.shared_kv_layers") + metadata.number("nextn_predict_layers")
    cached_count = _CACHING_LAYERS.get(architecture, layer_count - uncached_count)
    for layer in range(min(layer_count, cached_count)):
        has_attention = kv_heads[layer] > 0 and (layer + 1) % attention_interval == 0
        if has_attention:
            keys = kv_heads[layer] * (sliding_key_length if slides[layer] else key_length)
            values = kv_heads[layer] * (sliding_value_length if slides[layer] else value_length)
            yield Layer(keys + index_length, values, slides[layer])
            if architecture == _PARALLEL_HYBRID:
                yield Layer(state=state_size)
        elif not is_stateless[layer]:
            yield Layer(state=state_size)


def _which_layers_use_sliding_window(metadata: ModelMetadata, architecture: str, count: int) -> list[bool]:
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
