"""Requirements that select other nodes than they seem to get a warning, but only if a known node is affected."""

import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities, parse_requirement, review
from shoal.capabilities.values.devices import model_slug

CARDS = ("Tesla T4", "NVIDIA L40S", "A100-SXM4-80GB", "A100-PCIE-40GB", "GeForce RTX 3080", "GeForce RTX 3080 Ti")
GPU_NODES = [NodeCapabilities({"gpu_name": name}, [DeviceGroup(kind="gpu", model=model_slug(name))]) for name in CARDS]


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("gpu[model!=T4]", "model!=tesla-t4"),
        ("gpu[not model=T4]", "model not in (tesla-t4)"),
        ("gpu[model!=A100]", "model not in (a100-pcie-40gb, a100-sxm4-80gb)"),
        ("gpu[model not in (K80, T4, A100-40GB)]", "model not in (k80, tesla-t4, a100-pcie-40gb)"),
        ("gpu[model in (L4, A100)]", "model in (l4, a100-pcie-40gb, a100-sxm4-80gb)"),
        ("gpu[model in (T4, *l40*)]", "model in (tesla-t4)"),
        ("node.name=a | gpu[model!=T4]", "model!=tesla-t4"),
        ("node.state=alive, gpu_name!=T4", 'gpu_name!="Tesla T4"'),
        ("node.name=a | gpu_name in (L40S)", 'gpu_name in ("NVIDIA L40S")'),
    ],
)
def test_a_short_name_in_a_list_or_an_exclusion_gets_the_whole_names(text, meant):
    (warning,) = review(parse_requirement(text), GPU_NODES)
    assert "compares the whole name" in warning.text
    assert warning.nearest == meant


@pytest.mark.parametrize(
    "text",
    [
        "gpu[model!=L4]",
        "gpu[model!=L40S]",
        "gpu[model in (A10, K80)]",
        'gpu[model!="GeForce RTX 3080"]',
        'gpu[model not in (T4, "Tesla T4")]',
        "gpu[model!=T4, model!=tesla*]",
        "gpu[model in (A100, *a100*)]",
        "gpu_name!=L4",
        'gpu_name!=""',
    ],
)
def test_a_name_that_misses_no_known_card_gets_no_warning(text):
    assert review(parse_requirement(text), GPU_NODES) == ()
