"""A selector on NVIDIA's labels finds the nodes that it would find in Kubernetes."""

import pytest
from shoal.capabilities import NodeCapabilities, RequirementSyntaxError
from shoal.capabilities.language.selector import parse_selector
from shoal.placement import NodeRecord, find_suitable_nodes

CARDS = {
    "v100": (700, "470.82"),
    "t4": (705, "535.104.05"),
    "a100": (800, "550.54.14"),
    "a10": (806, "550.127.05"),
    "l4": (809, "550.54.15"),
    "b200": (1000, "570.86.15"),
    "rtx5090": (1200, "575.51"),
}
LABELS = {name: {"gpu_compute_capability": card[0], "nvidia_driver": card[1]} for name, card in CARDS.items()}
NODES = [
    NodeRecord(node_id=f"{number:032x}", name=name, capabilities=NodeCapabilities(labels))
    for number, (name, labels) in enumerate({**LABELS, "cpu": {}}.items())
]


def selector(text):
    return parse_selector(text.replace("@", "nvidia.com/"))


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("@gpu.compute.major>7", "a100 a10 l4 b200 rtx5090"),
        ("@gpu.compute.major<8", "v100 t4"),
        ("@gpu.compute.major notin (7,8)", "b200 rtx5090 cpu"),
        ("@gpu.compute.major=8,@gpu.compute.minor>5", "a10 l4"),
        ("@gpu.compute.minor==0", "v100 a100 b200 rtx5090"),
        ("@gpu.compute.major,@gpu.compute.minor!=0", "t4 a10 l4"),
        ("!@gpu.compute.major", "cpu"),
        ("@gpu.family=ampere", "a100 a10"),
        ("@gpu.family in (turing,ada-lovelace,blackwell)", "t4 l4 b200 rtx5090"),
        ("@gpu.family!=volta,@gpu.compute.major<8", "t4"),
        ("@cuda.driver.major>550", "b200 rtx5090"),
        ("@cuda.driver-version.major<550", "v100 t4"),
        ("@cuda.driver-version.major notin (550,570,575)", "v100 t4 cpu"),
        ("@cuda.driver.major=550,@cuda.driver.minor!=54", "a10"),
        ("@cuda.driver.minor in (82,86,15)", "v100 b200"),
        ("@cuda.driver.rev=05", "t4 a10"),
        ("@cuda.driver-version.full=550.54.14", "a100"),
        ("!@cuda.driver-version.full", "cpu"),
    ],
)
def test_selector_finds_what_it_finds_in_kubernetes(text, names):
    assert {node.name for node in find_suitable_nodes(NODES, selector(text))} == set(names.split())


def test_translation_is_as_short_as_a_written_requirement():
    assert str(selector("@gpu.compute.major>7")) == "gpu_compute_capability>=8.0"


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("@gpu.family=Ampere", "the families are tesla, fermi"),
        ("@gpu.family>7", "gpu_compute_capability>="),
        ("@gpu.compute.major=8.6", "gpu_compute_capability>="),
        ("@gpu.compute.major=86", "gpu_compute_capability>="),
        ("@gpu.compute.major>", "expected a whole number"),
        ("@cuda.driver.minor>54", "nvidia_driver>="),
    ],
)
def test_term_without_a_translation_is_refused_with_shoals_label(text, advice):
    with pytest.raises(RequirementSyntaxError, match=advice):
        selector(text)


@pytest.mark.parametrize(
    ("family", "capabilities"), [("blackwell", {1000, 1003, 1100, 1200, 1201}), ("rubin", {1007, 1300})]
)
def test_family_of_the_newest_gpus(family, capabilities):
    nodes = [
        NodeRecord(
            node_id=f"{each:032x}", name=str(each), capabilities=NodeCapabilities({"gpu_compute_capability": each})
        )
        for each in (900, 1000, 1003, 1007, 1100, 1200, 1201, 1300, 1400)
    ]
    assert {int(node.name) for node in find_suitable_nodes(nodes, selector(f"@gpu.family={family}"))} == capabilities
