"""The words for quantisation in the names of models."""

import pytest
from shoal.placement.models.name_parser import model_from_name
from shoal.placement.models.need import estimate_model_memory


@pytest.mark.parametrize(
    ("ending", "quantisation"),
    [
        ("quantized.w4a16", "4BIT"),
        ("W4A8", "4BIT"),
        ("W4AFP8", "4BIT"),
        ("quantized.w8a8", "8BIT"),
        ("W8A16-G128", "8BIT"),
        ("FP8-dynamic", "FP8"),
        ("MXFP8", "FP8"),
        ("NVFP4", "NVFP4"),
        ("NVFP4A16", "NVFP4"),
        ("NVFP4-W4A4", "NVFP4"),
        ("MXFP4", "MXFP4"),
        ("w2v", "BF16"),
    ],
)
def test_the_quantisation_is_parsed_from_the_suffix_of_a_model_name(ending, quantisation):
    model = model_from_name(f"org/Llama-3.3-70B-Instruct-{ending}")
    assert (model.parameters, model.quantisation) == (70 * 10**9, quantisation)


def test_nvfp4_weights_are_estimated_like_awq_with_16_bit_embeddings():
    nvfp4, awq = (
        estimate_model_memory(model_from_name(f"org/Llama-3.1-8B-{ending}")).weights_mb for ending in ("NVFP4", "AWQ")
    )
    assert nvfp4 == awq > 8e9 * 4.5 / 8 / 2**20 * 1.2
