"""A model's number of parameters is printed only if it is known."""

import pytest
from shoal.placement.models.need import assumptions
from shoal.placement.wire.model_fields import model_from_plain


@pytest.mark.parametrize(
    ("more", "start"),
    [
        ({}, "4k context"),
        ({"tuning": "lora"}, "LoRA"),
        ({"quantisation": "F32"}, "137M at F32"),
        ({"name": "me/gpt2-bf16"}, "274M at BF16"),
    ],
)
def test_files_without_a_type_give_no_count(more, start):
    model = model_from_plain({"name": "openai-community/gpt2", "weights_mb": 523, **more}, "model")
    assert assumptions(model).startswith(start)
