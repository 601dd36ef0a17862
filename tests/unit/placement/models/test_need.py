"""The need of a model against published figures, and what names say."""

import attrs
import pytest
from shoal.placement.models.model import Attention, Model, Tuning, normalise_model_name
from shoal.placement.models.name_parser import model_from_name
from shoal.placement.models.need import estimate_model_memory
from shoal.placement.request.model_parser import parse_model

LARGE, QWEN_7B = Attention(80, 64, 8), Attention(28, 28, 4)


# From the README of gpustack/gguf-parser-go: without flash attention, in GiB.
@pytest.mark.parametrize(
    ("name", "context", "shape", "weights", "total"),
    [
        ("Llama-3.3-70B-Q4_K_M", 2048, LARGE, 39.59, 40.49),
        ("Llama-3.3-70B-Q4_K_M", 131072, LARGE, 39.59, 95.86),
        ("Qwen2.5-72B-Q4_K_M", 32768, LARGE, 44.15, 58.18),
        ("R1-Distill-Qwen-7B-Q4_K_M", 131072, QWEN_7B, 4.36, 18.89),
        ("Qwen2.5-7B-Q8_0", 131072, QWEN_7B, 7.54, 21.82),
    ],
)
def test_inference_memory_estimates_match_published_figures(name, context, shape, weights, total):
    by_file = Model(weights_mb=round(weights * 1024), attention=shape, context=context, flash_attention=False)
    assert estimate_model_memory(by_file).total_mb / 1024 == pytest.approx(total, rel=0.03)
    by_name = attrs.evolve(model_from_name(name), context=context, flash_attention=False)
    assert estimate_model_memory(by_name).total_mb / 1024 == pytest.approx(total, rel=0.06)


# From Hugging Face's blog on Llama 3.1, in GB.
@pytest.mark.parametrize(("name", "figures"), [("8b", (60, 16, 6)), ("70b", (300, 160, 48))])
def test_fine_tuning_memory_estimates_match_published_figures(name, figures):
    needs = [estimate_model_memory(attrs.evolve(model_from_name(name), tuning=tuning)).total_mb for tuning in Tuning]
    assert [round(need * 2**20 / 1e9) for need in needs] == list(figures)


def test_disabling_flash_attention_adds_scratch_memory_for_attention_scores():
    long = attrs.evolve(model_from_name("70b"), context=131072)
    assert (
        estimate_model_memory(attrs.evolve(long, flash_attention=False)).scratch_mb
        - estimate_model_memory(long).scratch_mb
        == 16384
    )


def test_mixtral_8x7b_has_the_same_kv_cache_estimate_as_mistral_7b():
    assert (
        estimate_model_memory(model_from_name("mixtral:8x7b")).cache_mb
        == estimate_model_memory(model_from_name("mistral:7b")).cache_mb
    )


def test_different_spellings_of_a_model_name_normalise_to_the_same_key():
    names = ("llama3.3:70b", "meta/Llama-3.3-70B", "Llama_3.3_70B.gguf", parse_model("run llama3.3 70b").name)
    assert {normalise_model_name(name) for name in names} == {"llama3.370b"}
    assert (
        normalise_model_name("mistral")
        == normalise_model_name("mistral:latest")
        != normalise_model_name("mistral:7b-q8_0")
    )
