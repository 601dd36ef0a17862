"""The cache of each kind of layer, from GGUF keys and from a configuration."""

import attrs
import pytest
from shoal.agent.client.models.config import ModelConfig
from shoal.capabilities.engines.gguf_shape import restore_layer_lists, shape_from_gguf
from shoal.capabilities.engines.model_shape import ModelShape
from shoal.placement.models.model import Engine, Model
from shoal.placement.models.need import estimate_model_memory

K = 1024


def gguf(architecture, layers, width, heads, kv_heads, length, vocabulary, more=()):
    names = ("block_count", "embedding_length", "attention.head_count", "attention.head_count_kv")
    keys = dict(zip(names, (layers, width, heads, kv_heads), strict=True))
    keys |= {"attention.key_length": length, "attention.value_length": length, "vocab_size": vocabulary, **dict(more)}
    return {"general.architecture": architecture, **{f"{architecture}.{key}": value for key, value in keys.items()}}


def window(size):
    return {"attention.sliding_window": size}


GEMMA_3 = gguf("gemma3", 62, 5376, 32, 16, 128, 262208, window(1024))
GEMMA_4 = window(1024) | {
    "attention.sliding_window_pattern": [True, True, False] * 2 + [True, False],
    "attention.key_length_swa": 256,
    "attention.value_length_swa": 256,
    "attention.shared_kv_layers": 2,
}
LINEAR = {"ssm.conv_kernel": 4, "ssm.state_size": 128, "ssm.group_count": 16, "ssm.inner_size": 6144}
QWEN_35 = gguf("qwen35", 64, 5120, 24, 4, 256, 248320, LINEAR | {"full_attention_interval": 4})
LATENT = {"attention.value_length": 512, "attention.key_length_mla": 192}


# MiB of context and compute by `llama-fit-params -c CONTEXT -fitp on` of llama.cpp b9222, for files with these keys.
@pytest.mark.parametrize(
    ("keys", "context", "cache", "scratch"),
    [
        (gguf("llama", 4, 576, 9, 3, 64, 49152), 4 * K, 12, 196),
        (gguf("llama", 2, 4096, 32, 8, 128, 32000, window(4096)), 128 * K, 1024, 848),
        (gguf("gemma2", 4, 3584, 16, 8, 256, 256000), 128 * K, 2120, 1028),
        (GEMMA_3, 128 * K, 10864, 1066),
        (gguf("gemma4", 8, 2816, 16, [8, 8, 2, 8, 8, 2, 8, 2], 512, 262144, GEMMA_4), 128 * K, 1072, 1065),
        (gguf("cohere2", 4, 4096, 32, 8, 128, 256000, window(4096)), 128 * K, 566, 1032),
        (gguf("olmo2", 4, 4096, 32, 32, 128, 100278, window(4096)), 128 * K, 2264, 834),
        (gguf("llama4", 4, 5120, 40, 8, 128, 202048), 128 * K, 614, 882),
        (gguf("gpt-oss", 24, 2880, 64, 8, 64, 201088, window(128)), 32 * K, 786, 808),
        (gguf("lfm2", 4, 2048, 32, [0, 0, 8, 0], 64, 65536, {"shortconv.l_cache": 3}), 128 * K, 256, 808),
        (QWEN_35, 4 * K, 405, 1046),
        (QWEN_35, 256 * K, 16533, 1668),
        (gguf("deepseek2", 61, 7168, 128, 1, 576, 129280, LATENT), 32 * K, 2196, 890),
    ],
    ids=lambda value: value["general.architecture"] if isinstance(value, dict) else None,
)
def test_estimated_cache_and_scratch_memory_match_what_llama_cpp_reports(keys, context, cache, scratch):
    need = estimate_model_memory(Model(weights_mb=1, shape=shape_from_gguf(keys), context=context))
    assert need.cache_mb == pytest.approx(cache, abs=1)
    # The graph of latent attention is wider than the formula knows.
    assert need.scratch_mb == pytest.approx(scratch, rel=0.4 if "deepseek2.block_count" in keys else 0.08)


def config(layers, width, heads, kv_heads, length, vocabulary, **more):
    names = ("num_hidden_layers", "hidden_size", "num_attention_heads", "num_key_value_heads", "head_dim", "vocab_size")
    return dict(zip(names, (layers, width, heads, kv_heads, length, vocabulary), strict=True)) | more


DELTA = {"linear_conv_kernel_dim": 4, "linear_num_key_heads": 16, "linear_num_value_heads": 48}
DELTA |= {"linear_key_head_dim": 128, "linear_value_head_dim": 128}
MAMBA = {"mamba_num_heads": 96, "mamba_head_dim": 64, "ssm_state_size": 128, "n_groups": 16, "conv_kernel": 4}
TYPES = ["sliding_attention", "sliding_attention", "full_attention"] * 2 + ["sliding_attention", "full_attention"]
GLOBAL = {"global_head_dim": 512, "num_global_key_value_heads": 2, "num_kv_shared_layers": 2, "sliding_window": 1024}


@pytest.mark.parametrize(
    ("values", "keys"),
    [
        ({"text_config": config(62, 5376, 32, 16, 128, None, model_type="gemma3_text", sliding_window=1024)}, GEMMA_3),
        (config(64, 5120, 24, 4, 256, 248320, full_attention_interval=4, **DELTA), QWEN_35),
        (
            config(8, 2816, 16, 8, 256, 9, layer_types=TYPES, **GLOBAL),
            gguf("gemma4", 8, 2816, 16, [8, 8, 2, 8, 8, 2, 8, 2], 512, 9, GEMMA_4),
        ),
        (
            config(4, 64, 32, 2, 128, 9, hybrid_override_pattern="ME*M", **MAMBA),
            gguf("nemotron_h", 4, 64, 32, [0, 0, 2, 0], 128, 9, LINEAR | {"feed_forward_length": [0, 5, 0, 0]}),
        ),
        (
            config(61, 7168, 128, 128, None, 9, kv_lora_rank=512, qk_rope_head_dim=64),
            gguf("deepseek2", 61, 7168, 128, 1, 576, 9, LATENT),
        ),
        (
            config(28, 3584, 28, 4, None, 9, sliding_window=4096, use_sliding_window=False),
            gguf("qwen2", 28, 3584, 28, 4, 128, 9),
        ),
    ],
    ids=("gemma3", "qwen3.5", "gemma4", "nemotron", "deepseek", "qwen2"),
)
def test_a_model_config_and_its_gguf_metadata_give_the_same_model_shape(values, keys):
    assert ModelConfig(values).shape == shape_from_gguf(keys)


def test_per_layer_lists_omitted_by_ollama_are_restored_from_tensor_shapes():
    whole = gguf("gemma4", 8, 2816, 16, [8, 8, 2, 8, 8, 2, 8, 2], 512, 9, GEMMA_4)
    cut = {key: None if isinstance(value, list) else value for key, value in whole.items()}
    tensors = {}
    for at, kind in enumerate(TYPES):
        heads, length = (2, 512) if kind == "full_attention" else (8, 256)
        tensors |= {f"blk.{at}.attn_k.weight": [2816, heads * length], f"blk.{at}.attn_q_norm.weight": [length]}
    assert restore_layer_lists(cut, tensors) == whole
    assert restore_layer_lists(cut, {"blk.0.attn_k.weight": "?"}) == cut


def test_incomplete_or_malformed_gguf_metadata_gives_no_model_shape():
    assert shape_from_gguf(QWEN_35 | {"qwen35.attention.head_count_kv": None}) is None
    assert shape_from_gguf({"general.architecture": [], "[].block_count": 2**70}) is None


def test_the_kv_cache_estimate_depends_on_cache_type_engine_and_parallel_sequences():
    shape = ModelShape(keys=512, values=512, window=768, window_keys=512, window_values=512, state=1 << 18)
    one = Model(weights_mb=1, shape=shape, context=8 * K)

    def cache_mb(**fields):
        return estimate_model_memory(attrs.evolve(one, **fields)).cache_mb

    assert cache_mb() == cache_mb(engine=Engine.VLLM, parallel=256) == 20  # 16 + 2.5 + 1
    assert cache_mb(key_type="fp8", value_type="fp8") == 11
    assert cache_mb(engine=Engine.LLAMA_CPP) == 16 + 7 + 4
    assert cache_mb(engine=Engine.OLLAMA, parallel=2) == 32 + 4 + 2
