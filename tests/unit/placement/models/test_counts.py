"""A model's number of parameters is printed only if it is known."""

import pytest
from shoal.placement.models.model import Engine
from shoal.placement.models.need import estimate_assumptions_text
from shoal.placement.request.engine_commands import EngineSettings
from shoal.placement.request.model_parser import with_stated_quantisation
from shoal.placement.wire.model_fields import model_from_plain, model_to_map


@pytest.mark.parametrize(
    ("more", "start"),
    [
        ({}, "4k context"),
        ({"tuning": "lora"}, "LoRA"),
        ({"quantisation": "F32"}, "137M at F32"),
        ({"name": "me/gpt2-bf16"}, "274M at BF16"),
    ],
)
def test_no_parameter_count_is_printed_for_model_files_of_unknown_quantisation(more, start):
    model = model_from_plain({"name": "openai-community/gpt2", "weights_mb": 523, **more}, "model")
    assert estimate_assumptions_text(model).startswith(start)


@pytest.mark.parametrize(("more", "start"), [({}, "Q8_0, 4k context"), ({"quantisation": "F32"}, "137M at Q8_0")])
def test_requesting_another_quantisation_does_not_print_an_unknown_parameter_count(more, start):
    model = model_from_plain({"name": "openai-community/gpt2", "weights_mb": 523, **more}, "model")
    assert estimate_assumptions_text(with_stated_quantisation(model, "serve it in q8_0")).startswith(start)


@pytest.mark.parametrize(("flag", "weights_mb"), [({"quantisation": "FP8"}, 15938), ({"dtype": "F32"}, 60000)])
def test_applying_engine_flags_repeatedly_converts_the_weight_size_only_once(flag, weights_mb):
    figures = {"name": "org/mine", "weights_mb": 30000}
    for _ in range(3):
        figures = model_to_map(EngineSettings(Engine.VLLM, flag, ()).apply_to_model(model_from_plain(figures, "model")))
        assert figures["weights_mb"] == weights_mb
