"""A value that no node can have gets a warning after every operator, and the suggested spelling works."""

import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities, parse_requirement, review
from shoal.capabilities.language.selector import parse_selector

NODE = NodeCapabilities(
    {"arch": "arm64", "os": "darwin", "rack": 5, "hostname": "gpu-1", "cuda": 1300, "gpu_name": "Tesla T4"},
    [DeviceGroup(kind="gpu", model="tesla-t4")],
)
FORMS = {"{}={}": True, "{} in ({})": True, "{}!={}": False, "{} notin ({})": False}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("key", "value", "right"),
    [
        ("arch", "aarch64", "arm64"),
        ("os", "macOS", "darwin"),
        ("rack", '"5"', "; write rack"),
        ("cuda", "130", "13.0"),
        ("gpu_name", "T4", "Tesla T4"),
        ("node.state", "suspected", "did you mean suspect?"),
        ("node.address", "desk", "use node.name"),
        ("node.address", "172.16.0.0/12", "write a pattern"),
        ("node.address", "fd00::/64", "write a pattern"),
    ],
)
def test_impossible_value_gets_a_warning_with_every_operator(form, key, value, right):
    (warning,) = review(parse_requirement(form.format(key, value)), [NODE])
    assert right in str(warning)


@pytest.mark.parametrize(("form", "selects"), FORMS.items())
@pytest.mark.parametrize(
    ("key", "value", "meant", "other"),
    [
        ("node.address", "10.0.0.7", "10.0.0.7:7931", "10.0.0.70:7931"),
        ("node.address", "10.0.1.0/24", "10.0.1.9:7931", "10.0.10.9:7931"),
        ("node.address", "10.0.4.1/22", "10.0.7.9:7931", "10.0.8.9:7931"),
        ("node.address", "10.0.0.4/30", "10.0.0.7:7931", "10.0.0.8:7931"),
        ("node.address", "FD00:0::7", "[fd00::7]:7931", "[fd00::70]:7931"),
        ("node.id", "ab12", "ab12" * 8, "cd34" * 8),
        ("node.name", '"gpu-*"', "gpu-1", "desk"),
        ("hostname", '"gpu-*"', "gpu-1", "desk"),
    ],
)
def test_suggested_correction_selects_or_excludes_the_intended_value(form, selects, key, value, meant, other):
    (warning,) = review(parse_requirement(form.format(key, value)), [NODE])
    suggested = parse_requirement(warning.nearest)
    assert [NODE.beside({key: each}).satisfies(suggested) for each in (meant, other)] == [selects, not selects]
    assert review(suggested, [NODE]) == ()


@pytest.mark.parametrize("form", FORMS)
def test_warning_is_given_when_some_nodes_store_the_value_as_another_type(form):
    (warning,) = review(
        parse_requirement(form.format("rack", 5)), [NODE, *(NodeCapabilities({"rack": each}) for each in "56")]
    )
    assert "cannot compare the Str" in str(warning)


@pytest.mark.parametrize(("form", "selects"), FORMS.items())
def test_impossible_value_in_a_kubernetes_selector_gets_a_working_suggestion(form, selects):
    (warning,) = review(parse_selector(form.format("kubernetes.io/arch", "aarch64")), [NODE])
    assert warning.nearest == "arm64"
    for product, is_the_card in {"Tesla-T4": True, "Tesla-T4-SHARED": True, "NVIDIA-A10": False}.items():
        (warning,) = review(parse_selector(form.format("nvidia.com/gpu.product", product)), [NODE])
        assert NODE.satisfies(parse_requirement(warning.nearest)) is (selects == is_the_card)


def test_valid_exclusions_get_no_warning():
    text = 'arch not in (aarch64, arm64), node.address not in (10.0.0.7:7931, "[fd00::7]:7931", 10.1.*), rack!=6'
    assert review(parse_requirement(text), [NODE]) == ()
    assert review(parse_selector("rack notin (4,6),rack>2"), [NODE]) == ()
    assert review(parse_requirement("arch not in (aarch64)"), [NodeCapabilities({"arch": "aarch64"})]) == ()
