"""A request is refused if a term cannot be meant, or is undecided for a node that could otherwise be chosen."""

import attrs
import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities, PlacementRequirement, RequirementError, parse_requirement
from shoal.capabilities.language.selector import parse_selector
from shoal.placement import (
    AntiAffinity,
    NodeRecord,
    NodeState,
    Options,
    Preference,
    View,
    filter_candidates,
    find_suitable_nodes,
    place,
)


def node(name, devices=(), **labels):
    return NodeRecord(node_id=name * 32, name=name, capabilities=NodeCapabilities(labels, devices))


def found(nodes, text, **options):
    return "".join(sorted(each.name for each in find_suitable_nodes(nodes, text, options=Options(**options))))


def placed(nodes, text, **options):
    decision = place(View.of(nodes), parse_requirement(text), now=0.0, options=Options(**options))
    return "".join(each.name for each in decision.chosen)


def refusal(ask, *arguments, **options):
    with pytest.raises(RequirementError) as refused:
        ask(*arguments, **options)
    return str(refused.value)


LOW, HIGH = node("a", score="0.25", zone="eu"), node("b", score="0.5", zone="us")
T4 = node("a", [DeviceGroup(kind="gpu", model="tesla-t4")], gpu_name="Tesla T4", zone="eu")
L4 = node("b", [DeviceGroup(kind="gpu", model="l4")], gpu_name="NVIDIA L4", zone="us")


@pytest.mark.parametrize("text", ["score>=0.3", "not score<0.3", "score>=0.3 | spot", "score>=0.3 | gpu[]"])
def test_listing_is_refused_for_one_undecided_node_and_a_pick_only_without_a_clear_one(text):
    assert "unclear for a, which has score=0.25" in refusal(found, [LOW, HIGH], text)
    assert "unclear for a" in refusal(filter_candidates, [LOW, HIGH], parse_requirement(text))
    assert placed([LOW, HIGH], text) == "b"
    assert "unclear for a" in refusal(placed, [LOW], text)


def test_undecided_term_does_not_count_if_something_else_decides_for_the_node():
    assert found([LOW, HIGH], "score>=0.3, zone=us") == "b"
    assert found([LOW, HIGH], "score>=0.3 | zone=eu") == "ab"
    assert found([LOW, HIGH], "score>=0.3, node.name!=a") == "b"
    assert found([LOW, HIGH], "score>=0.3", avoid=("a",)) == "b"
    assert found([attrs.evolve(LOW, state=NodeState.DEAD), HIGH], "score>=0.3") == "b"


@pytest.mark.parametrize("ask", [found, placed])
def test_fallback_counts_only_when_it_is_tried_and_a_preference_needs_one_clear_node(ask):
    unclear = parse_requirement("score>=0.3, zone=eu")
    assert ask([LOW, HIGH], "zone=us", fallbacks=(unclear,)) == "b"
    assert "unclear" in refusal(ask, [LOW, HIGH], "zone=asia", fallbacks=(unclear,))
    assert "unclear" in refusal(ask, [LOW, HIGH], "zone=us", prefer=(Preference(requirement=unclear),))


def test_cached_answer_is_refused_once_a_label_makes_it_undecided():
    view, wanted = View.of([HIGH]), parse_requirement("score>=0.3")
    assert len(find_suitable_nodes(view, wanted, now=0.0)) == 1
    for _ in range(2):
        assert "unclear" in refusal(find_suitable_nodes, view.replace(LOW), wanted, now=0.0)


@pytest.mark.parametrize(
    ("text", "spelling", "names"),
    [
        ("gpu_name!=T4", "gpu_name!=*T4*", "b"),
        ("gpu_name in (t4, H100)", 'gpu_name in ("Tesla T4", H100)', "a"),
        ('gpu_name="T4"', 'gpu_name="Tesla T4"', "a"),
        ("gpu[model!=T4]", "gpu[model!=*t4*]", "b"),
        ("gpu=T4", 'gpu[model="tesla-t4"]', "a"),
        ("gpu_model!=t4", 'gpu[model!="tesla-t4"]', "b"),
        ("zone=eu|us", "zone in (eu, us)", "ab"),
        ("zone!=eu|us", "zone not in (eu, us)", ""),
        ('zone!="e*"', 'zone!=glob("e*")', "b"),
        ("node.id!=aaaa", "node.id!=aaaa*", "b"),
    ],
)
def test_refusal_shows_a_spelling_that_selects_the_meant_nodes(text, spelling, names):
    assert spelling in refusal(found, [T4, L4], text)
    assert found([T4, L4], spelling) == names


@pytest.mark.parametrize(
    "build",
    [
        lambda it, version: it.min_int("cuda", version),
        lambda it, version: it.not_equals("cuda", version - 1).min_int("cuda", 1300),
        lambda it, version: it.one_of("gpu_compute_capability", [version]),
        lambda it, version: it.none_of(it.max_int("cuda", version - 1)),
        lambda it, version: it.devices("gpu", where=it.min_int("compute", version)),
    ],
)
def test_built_version_is_refused_unless_it_is_an_int_as_labels_store_it(build):
    nodes = [
        node(name, [DeviceGroup(kind="gpu", compute=version)], cuda=version, gpu_compute_capability=version)
        for name, version in (("a", 1204), ("b", 1300))
    ]
    for version in (13, 103, 130, 12040):
        assert "1204 for 12.4" in refusal(found, nodes, build(PlacementRequirement(), version))
    assert found(nodes, build(PlacementRequirement(), 1300)) == "b"
    assert (found(nodes, "cuda<1"), found(nodes, "cuda<2"), found(nodes, "cuda>0")) == ("", "", "ab")


def test_exclusion_that_can_leave_out_no_node_is_refused():
    nodes, it = [node("a", cuda=1204, gpu_nvidia=True), node("b", gpu_nvidia=False)], PlacementRequirement()
    assert "cuda not in (12.4)" in refusal(found, nodes, it.not_one_of("cuda", ["12.4"]))
    assert "gpu_nvidia has type Bool" in refusal(found, nodes, parse_selector("gpu_nvidia!=True"))
    assert "the states are alive" in refusal(found, nodes, it.not_equals("node.state", "up"))
    assert found(nodes, it.not_one_of("cuda", [1204])) == found(nodes, parse_selector("gpu_nvidia!=true")) == "b"
    assert found(nodes, it.not_equals("node.state", "dead")) == "ab"
    assert found([*nodes, node("c", cuda="12.4")], it.not_one_of("cuda", ["12.4"])) == "ab"


def test_measurement_and_kubernetes_product_are_refused_unless_a_node_has_that_label():
    assert "changing measurement" in refusal(found, [LOW], "!battery")
    assert found([LOW, node("b", battery=True)], "!battery") == "a"
    selector = parse_selector("nvidia.com/gpu.product!=Tesla-T4")
    assert "gpu[model=" in refusal(found, [T4], selector)
    assert found([node("a", **{"nvidia.com/gpu.product": "L4"})], selector) == "a"


@pytest.mark.parametrize(("key", "meant"), [("ram", "ram_mb"), ("vram", "gpu_vram_mb"), ("RAM_MB", "ram_mb")])
def test_size_on_a_key_that_resembles_a_detected_one_is_refused_unless_a_node_has_that_label(key, meant):
    assert f"write not {meant}>=16GB," in refusal(found, [LOW], f"not {key}>=16GB")
    assert found([node("a", **{key: "32GB"})], f"{key}>=16GB") == "a"


@pytest.mark.parametrize(
    ("text", "spelling"),
    [
        ("!gpu", "!gpu_count"),
        ("gpu!=true", "!gpu_count"),
        ("gpus in (1, 2)", "gpu_count in (1, 2)"),
        ("python>=3.10", "tool_python_version>=3.10"),
        ("ram<32", "ram_mb<32GB"),
        ("python", "tool_python"),
        ("architecture=arm64", "arch=arm64"),
    ],
)
def test_everyday_name_for_a_detected_label_is_refused_unless_a_node_has_that_label(text, spelling):
    detected = node("a", gpu_count=2, tool_python=True, tool_python_version="3.11.2", arch="arm64", ram_mb=8192)
    assert f"write {spelling}," in refusal(found, [detected], text)
    (key,) = parse_requirement(text).label_keys
    assert "b" not in found([detected, node("b", **{key: "x"})], f"{text}, node.name=a")


@pytest.mark.parametrize(
    "text", ["gpu", "gpu=true", "docker", "disk=ssd", "driver=nouveau", "status=ready", "cpus=many"]
)
def test_label_that_a_node_may_yet_get_is_not_taken_for_a_detected_one(text):
    assert found([node("a", gpu_count=0, cpu_count=4, disk_root_mb=500_000)], text) == ""


def test_whole_product_name_does_not_stand_for_a_longer_one():
    nodes = [node("a", gpu_name="RTX 3080"), node("b", gpu_name="RTX 3080 Ti")]
    assert found(nodes, 'gpu_name="RTX 3080"') == "a"


@pytest.mark.parametrize(("first", "second"), [("1/h", "1/month"), ("$1", "1eur")])
def test_bare_price_is_refused_only_among_nodes_with_several_currencies_or_periods(first, second):
    nodes = [node("a", price=first, zone="eu"), node("b", price=second, zone="us"), node("c", price=1, zone="us")]
    keep = refusal(found, nodes, "price<=2").partition("add ")[2].partition(" to keep")[0]
    assert found(nodes, f"price<=2, {keep}") == "a"
    assert found(nodes, "price<=2, zone=us") == "bc"


@pytest.mark.parametrize(
    ("value", "inside", "outside"),
    [
        ("10.0.0.7", "10.0.0.7:7931", "10.0.0.70:7931"),
        ("10.0.4.1/22", "10.0.7.9:7931", "10.0.8.9:7931"),
        ("FD00:0::7", "[fd00::7]:7931", "[fd00::70]:7931"),
        ("fd00::/64", "[fd00::7]:7931", "10.0.0.7:7931"),
    ],
)
def test_node_address_takes_a_host_or_a_network(value, inside, outside):
    nodes = [attrs.evolve(LOW, addr=inside), attrs.evolve(HIGH, addr=outside)]
    assert [found(nodes, f"node.address{sign}{value}") for sign in ("=", "!=")] == ["a", "b"]
    assert "node.name" in refusal(found, nodes, "node.address!=desk")


def test_placement_rule_takes_a_number_and_its_text_for_one_domain():
    nodes = [node("a", rack=7), node("b", rack="7")]
    assert found(nodes, "", count=2, anti_affinity=AntiAffinity(label="rack")) == ""
    assert found(nodes, "", anti_affinity=AntiAffinity(label="rack", apart_from=("a",))) == ""
    assert found(nodes, "", count=2, same=("rack",)) == "ab"


@pytest.mark.parametrize("ask", [found, placed])
def test_name_that_two_nodes_share_keeps_work_away_from_both(ask):
    twins = [attrs.evolve(node(letter, rack=letter), name="db") for letter in "ab"]
    apart = AntiAffinity(label="rack", apart_from=["db"])
    assert ask([*twins, node("c", rack="a"), node("d", rack="b"), node("e", rack="e")], "", anti_affinity=apart) == "e"
