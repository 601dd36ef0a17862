"""The context and the quantisation that follow from a `config.json`."""

import pytest
from shoal.agent.client.models.config import ModelConfig
from shoal.agent.client.models.parameters import detect_quantisation

ORIGINAL = {"original_max_position_embeddings": 4096}


@pytest.mark.parametrize(
    ("values", "context"),
    [
        ({"rope_scaling": {"type": "longrope"}, **ORIGINAL}, 4096),
        ({"rope_scaling": {"type": "su"}, **ORIGINAL}, 4096),
        ({"rope_scaling": {"type": "longrope", "factor": 8, **ORIGINAL}}, 32768),
        ({"rope_scaling": {"rope_type": "yarn", "factor": 32.0, **ORIGINAL}}, 32768),
        ({"rope_scaling": {"rope_type": "llama3", "factor": 8.0}}, 32768),
        ({"rope_scaling": {"type": "dynamic", "factor": 2.5}}, 81920),
        ({"rope_scaling": {"type": "linear", "factor": 8}, "model_type": "gemma3_text"}, 32768),
        (
            {"rope_parameters": {"full": {"rope_type": "linear", "factor": 2}, "sliding": {"rope_type": "default"}}},
            65536,
        ),
        ({"rope_scaling": {"type": ["linear"], "factor": float("inf")}}, 32768),
        ({"seq_length": 8192}, 8192),
        ({"model_max_length": 131072}, 131072),
    ],
)
def test_context_length_matches_the_value_that_vllm_would_use(values, context):
    assert ModelConfig({"max_position_embeddings": 32768, **values}).max_context == context


def compressed(**weights):
    return {"config_groups": {"group_0": {"weights": weights}}}


@pytest.mark.parametrize(
    ("method", "name", "quantisation"),
    [
        (compressed(num_bits=4, type="float", group_size=16), "", "NVFP4"),
        (compressed(num_bits=4, type="float", group_size=32), "", "MXFP4"),
        (compressed(num_bits=8, type="int"), "x-w8a8", "8BIT"),
        ({"quant_algo": "W4A16_AWQ"}, "", "4BIT"),
        ({"quant_algo": "MXFP8"}, "", "FP8"),
        ({}, "Qwen3-32B-NVFP4A16", "NVFP4"),
    ],
)
def test_the_quantisation_is_read_from_the_method_or_the_name(method, name, quantisation):
    assert detect_quantisation(ModelConfig({"quantization_config": method}), name) == quantisation
