"""A term that would silently miss a node is refused, and each spelling in the refusal works as it is printed."""

import random
import re

import attrs
import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities, PlacementRequirement, parse_requirement
from shoal.capabilities.language.selector import parse_selector
from shoal.capabilities.requirement.refusals.mistakes import first_mistake, first_type_mistake
from shoal.capabilities.requirement.refusals.near_misses import near_misses
from shoal.capabilities.values.errors import UnclearRequirement
from shoal.placement import NodeRecord, Options, Preference, View, find_suitable_nodes
from shoal.placement.index.known_nodes import IndexedNodes, ListedNodes
from shoal.placement.index.unclear import refuse_wrong_types
from shoal.placement.nodes.derive import facts_of

NEW = PlacementRequirement()


def node(name, vendor=None, **labels):
    devices = [DeviceGroup(kind="gpu", vendor=vendor)] if vendor else []
    return NodeRecord(node_id=name[0] * 32, name=name, capabilities=NodeCapabilities(labels, devices))


NODES = (
    node(
        "cloud", "nvidia", spot=True, zone="office", distro="ubuntu", gpu_nvidia=True, gpu_vram_mb=24564, cpu_count=8,
        gpu_name="NVIDIA A100-SXM4", nvidia_driver="550.54", price="0.35", tier=2, backup=1, roles="build,store",
        region="us-east-a", ssh=True, mixed=True,
    ),
    node(
        "desk", "amd", spot=False, zone="lab", distro="debian", gpu_nvidia=False, gpu_vram_mb=8192, cpu_count=4,
        gpu_name="Radeon", price=0, tier=1, backup=0, roles="web", region="us-east-b", mixed=1,
    ),
)  # fmt: skip


def found(requirement, nodes=NODES):
    """Answers as an agent does."""
    view = View.of(nodes)
    requirement = parse_requirement(requirement) if isinstance(requirement, str) else requirement
    refuse_wrong_types(view, requirement)
    return " ".join(sorted(each.name for each in find_suitable_nodes(view, requirement, now=0.0)))


def spellings(requirement):
    with pytest.raises(UnclearRequirement) as refused:
        found(requirement)
    return re.sub(r"^write (a requirement such as )?", "", refused.value.hint).partition(";")[0].split(", or ")


MISTAKES = [
    # 1 and 0 for true and false
    ("spot!=1", ["desk"]),
    ("spot in (0)", ["desk"]),
    ("backup!=true", ["desk"]),
    ("backup=yes", ["cloud"]),
    ("mixed!=1", [""]),
    ("mixed=true", ["cloud desk"]),
    ("not mixed!=1", ["cloud desk"]),
    ("gpu_nvidia=1", ["cloud"]),
    ("gpu_nvidia!=1", ["desk"]),
    ("not gpu_nvidia=0", ["cloud"]),
    (parse_selector("spot!=1"), ["desk"]),
    # another letter case
    ("gpu_name!=*a100*", ["desk"]),
    ("not gpu_name=nvidia?a1*", ["desk"]),
    ("distro!=Ubuntu", ["desk", "cloud desk"]),
    ("distro not in (rocky, UBUNTU)", ["desk", "cloud desk"]),
    ("node.name!=CLOUD", ["desk", "cloud desk"]),
    ("node.name!=CL*", ["desk"]),
    ("roles!=Build", ["desk", "cloud desk"]),
    ("gpu[vendor!=NVIDIA]", ["desk"]),
    ("!SPOT", ["desk", "cloud desk"]),
    # a typing error
    ("!sopt", ["desk", "cloud desk"]),
    ("!ofice", ["desk", "cloud desk"]),
    ("zone!=ofice", ["desk", "cloud desk"]),
    ("zone not in (offfice, moon)", ["desk", "cloud desk"]),
    ("roles!=stroe", ["desk", "cloud desk"]),
    ("spot!=ture", ["desk", "cloud desk"]),
    ("node.name!=cluod", ["desk", "cloud desk"]),
    ("zoen!=office", ["desk", ""]),
    ("zoen not in (office)", ["desk", "cloud desk"]),
    ("not prise>0.1", ["desk", "cloud desk"]),
    # a value of another type
    (NEW.max_int("price", 1), ["cloud desk"]),
    (NEW.none_of(NEW.max_int("price", 1)), [""]),
    (NEW.not_equals("price", 0), ["cloud"]),
    (NEW.not_one_of("tier", ["1"]), ["cloud"]),
    (NEW.equals("spot", "true"), ["cloud"]),
    (NEW.equals("spot", 1), ["cloud"]),
    (NEW.equals("cpu_count", "8"), ["cloud"]),
    (NEW.min_int("nvidia_driver", 550), ["cloud"]),
    # the exact size of a card
    ("gpu_vram_mb=24G", ["cloud"]),
    ("gpu_vram_mb!=24GiB", ["desk"]),
    # NVIDIA's labels that have no translation
    (parse_selector("nvidia.com/cuda.runtime.major>11"), [""]),
    (parse_selector("nvidia.com/gpu.replicas!=4"), ["cloud"]),
    ("nvidia.com/cuda.driver.minor=54", ["cloud"]),
]
SOUND = [
    "region!=us-east-c", "rack not in (r12)", "!ssd", "!maintenance", "zone!=lap", "zone!=offics", 'zone!="ofice"',
    "lacks(sopt)", "tier!=0", "gpu_name!=*h100*", "distro!=rocky", "node.name!=laptop", "!tool_docker",
    "mixed in (1, true)", NEW.max_int("tier", 5), NEW.max_number("price", 1),
    parse_selector("price<1,tier>0,tier in (1,2)"),
]  # fmt: skip


@pytest.mark.parametrize(("requirement", "nodes_by_spelling"), MISTAKES, ids=str)
def test_mistake_is_refused_with_spellings_that_work(requirement, nodes_by_spelling):
    assert list(map(found, spellings(requirement))) == nodes_by_spelling


@pytest.mark.parametrize("requirement", SOUND, ids=str)
def test_word_that_merely_names_nothing_today_is_accepted(requirement):
    assert found(requirement) == "cloud desk"


@pytest.mark.parametrize(("sign", "meant"), [("=", "h200"), ("!=", "l4")])
def test_sold_size_that_tables_would_round_is_refused_if_it_misses_its_card(sign, meant):
    nodes = [node("h200", gpu_vram_mb=143_771), node("l4", gpu_vram_mb=23_034)]
    with pytest.raises(UnclearRequirement, match="some have 143771") as refused:
        found(f"gpu_vram_mb{sign}141G", nodes)
    assert found(refused.value.hint.removeprefix("write "), nodes) == meant
    assert found(f"gpu_vram_mb{sign}140G", nodes) == meant, "as tables print it"
    assert ("full" in found(f"gpu_vram_mb{sign}141G", [*nodes, node("full", gpu_vram_mb=144_300)])) == (sign == "=")


def test_exclusion_is_accepted_if_it_leaves_out_the_near_value_too_or_a_node_has_the_word():
    assert found("zone not in (ofice, office)") == "desk"
    assert found("zone!=ofice", [*NODES, node("odd", zone="ofice")]) == "cloud desk"
    assert found("level!=off", [node("a", level=0), node("b", level=2)]) == "a b"


@pytest.mark.parametrize(
    ("word", "is_near"),
    [
        *((word, True) for word in ("ofice", "offfice", "foffice", "ffice", "offic", "offices", "ofifce")),
        *((word, True) for word in ("offiec", "fofice", "ozfice", "OFFICE")),
        *((word, False) for word in ("office", "offica", "uffice", "ofiec", "office2", "officials", "")),
    ],
)
def test_near_miss_is_one_edit_or_swap_but_no_changed_first_or_last_letter(word, is_near):
    assert near_misses(word, ["office", "lab"]) == ["office"] * is_near


OTHERS = (
    node("a1", os="darwin", arch="arm64", rack="r1", row=7, bay="B-007", gpu_vram_mb=23034, zone="west", training=True),
    node("b1", os="linux", arch="amd64", rack="r10", row=8, bay="B-070", gpu_vram_mb=8192, zone="east", price="1.5"),
)


@pytest.mark.parametrize(
    "requirement",
    [
        "os!=mac", "os!=Mac", "os not in (windows, mac)", "os!=mac, os!=windows", "arch!=arm", "arch!=armv8",
        "arch not in (arm, riscv64)", "arch!=arm, arch!=s390x", "rack!=r01", "rack not in (R001, r3)", "row!=07",
        "bay!=B-7", "node.name!=a01", "gpu_vram_mb!=24G",
    ],
)  # fmt: skip
def test_exclusion_in_an_everyday_spelling_is_refused_with_one_that_excludes_the_node(requirement):
    with pytest.raises(UnclearRequirement) as refused:
        found(requirement, OTHERS)
    assert found(re.split(", or |;", refused.value.hint.removeprefix("write "))[0], OTHERS) == "b1"


@pytest.mark.parametrize("requirement", ["!draining", "zone!=test", "rack!=r100", "row!=70", "price not in (1.05)"])
def test_other_word_or_number_is_no_near_miss(requirement):
    assert found(requirement, OTHERS) == "a1 b1"


@pytest.mark.parametrize(
    ("label", "bound", "nodes"),
    [
        ("30.06.2027", ">2027-01-09", "a"),
        ("01.02.2027", ">2027-01-09", "a"),
        ("6/30/2027", "<2027-01-09", ""),
        ("01/02/2027", "<2027-03", "a"),
        ("30.06.2026", "<=2026", "a"),
        ("2026-12-31", ">09.01.2027", ""),
        ("2027/06/30", ">=2027-06-30", "a"),
        ("never", ">2027-01-09", ""),
        ("3.2.2024", ">=3.1", "a"),
    ],
)
def test_dates_compare_by_their_day(label, bound, nodes):
    assert found(f"until{bound}", [node("a", until=label)]) == nodes


@pytest.mark.parametrize(
    ("label", "bound"),
    [
        *((label, "2027-01-09") for label in ("01/02/2027", "June 2027", "30.06.27", 20260630)),
        ("30.06.2026", "1.1.2027"),
    ],
)
def test_unclear_date_is_refused_with_its_cause(label, bound):
    with pytest.raises(UnclearRequirement, match="not both clear dates"):
        found(f"until>{bound}", [node("a", until=label)])


def test_library_matches_a_users_label_by_type_without_a_refusal():
    assert [each.name for each in find_suitable_nodes(NODES, NEW.max_int("price", 1))] == ["desk"]


def test_wrong_type_in_a_preference_or_fallback_is_refused():
    wrong = NEW.equals("tier", "1")
    for options in Options(fallbacks=(wrong,)), Options(prefer=(Preference(requirement=wrong),)):
        with pytest.raises(UnclearRequirement, match="write tier=1"):
            refuse_wrong_types(View.of(NODES), NEW, options)


def test_index_agrees_with_a_plain_list_while_labels_change():
    chance = random.Random(1)
    asked = [parse_requirement(it) if isinstance(it, str) else it for it in (*(row[0] for row in MISTAKES), *SOUND)]
    view = View.of(NODES)
    for _ in range(25):
        changed, other = chance.choice(NODES), chance.choice(NODES)
        labels = chance.sample(sorted(other.capabilities.labels.items()), 6)
        view = view.replace(attrs.evolve(changed, capabilities=NodeCapabilities(dict(labels))))
        listed = ListedNodes([facts_of(each, "") for each in view])
        for requirement in asked:
            terms = requirement.constraints
            expected = first_mistake(terms, listed) or first_type_mistake(terms, listed)
            indexed = IndexedNodes(view.index)
            assert str(first_mistake(terms, indexed) or first_type_mistake(terms, indexed)) == str(expected)
            try:  # this uses the answers that the index has kept
                refuse_wrong_types(view, requirement)
                find_suitable_nodes(view, requirement, now=0.0)
                error = None
            except UnclearRequirement as refusal:
                error = refusal
            assert str(error) == str(expected), requirement
