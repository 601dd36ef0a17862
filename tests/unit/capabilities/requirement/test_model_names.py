"""A GPU's model may be spelled as its driver and `shoal gpus` spell it."""

import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.capabilities.language.parser import parse_requirement
from shoal.capabilities.requirement.device_matching import group_matches_term
from shoal.capabilities.requirement.review import review

MODELS = ("tesla-p40", "geforce-rtx-3090", "My Card")


@pytest.mark.parametrize(
    ("where", "selected"),
    [
        ('model="Tesla P40"', ["tesla-p40"]),
        ('model="NVIDIA GeForce RTX 3090"', ["geforce-rtx-3090"]),
        ("model=*P40*", ["tesla-p40"]),
        ('model=glob("*RTX 30?0")', ["geforce-rtx-3090"]),
        ('model in ("Tesla P40", *RTX*)', ["tesla-p40", "geforce-rtx-3090"]),
        ('model!="Tesla P40", not model=*RTX*', ["My Card"]),
        ('model="My Card"', ["My Card"]),
        ('model="Tesla P4"', []),
    ],
)
def test_gpu_model_term_matches_driver_names_and_globs(where, selected):
    (term,) = parse_requirement(f"gpu[{where}]").constraints
    assert [model for model in MODELS if group_matches_term(term, DeviceGroup(kind="gpu", model=model))] == selected


@pytest.mark.parametrize(
    ("text", "hints"),
    [
        ("gpu[model=A100-80GB]", ["model=a100-sxm4-80gb"]),
        ("gpu[model=RTX4090]", ["model=geforce-rtx-4090"]),
        ("gpu_name=RTX4090", ['gpu_name="NVIDIA GeForce RTX 4090"']),
        ("gpu[model=A100]", ["model=*a100*"]),
        ("gpu[model=A10-80GB]", []),
        ("gpu[model=A100-40GB]", []),
        ('gpu[model="NVIDIA GeForce RTX 4090"]', []),  # this name matches
    ],
)
def test_colloquial_gpu_name_gets_a_hint_with_the_exact_model_name(text, hints):
    cards = [DeviceGroup(kind="gpu", model=model) for model in ("a100-sxm4-80gb", "geforce-rtx-4090")]
    node = NodeCapabilities({"gpu_name": "NVIDIA GeForce RTX 4090"}, devices=cards)
    assert [warning.nearest for warning in review(parse_requirement(text), [node])] == hints
