import pytest
from shoal.capabilities import NodeCapabilities, PlacementRequirement, parse_requirement
from shoal.capabilities.values.devices import DeviceGroup
from shoal.placement import AntiAffinity, NodeRecord, NodeState, Options, Preference, Spread, View
from shoal.placement.explain.explanation import explain_find
from shoal.placement.explain.warnings import likely_mistake_warnings

ANY = PlacementRequirement()
TYPO = ANY.equals("zoone", "a")
SAID = "no known node has zoone; did you mean zone?"


@pytest.fixture
def view(node):
    return View.of([node("a", {"zone": "a", "gpu_nvidia": False}), node("b", {"zone": "b"})])


@pytest.mark.parametrize(
    ("requirement", "options"),
    [
        (TYPO, Options()),
        (ANY, Options(prefer=(Preference(requirement=TYPO, weight=-5),))),
        (ANY, Options(fallbacks=(ANY.equals("zone", "a"), TYPO))),
        (ANY, Options(spread=Spread(label="zoone"))),
        (ANY, Options(anti_affinity=AntiAffinity(label="zoone"))),
        (None, Options(fallbacks=(TYPO,), prefer=(Preference(requirement=TYPO),), spread=Spread(label="zoone"))),
    ],
)
def test_a_mistyped_key_is_told_once_wherever_it_stands(view, requirement, options):
    assert likely_mistake_warnings(view, requirement, options) == (SAID,)


def test_correct_requirements_give_no_warning(view):
    options = Options(
        prefer=(Preference(requirement=ANY.equals("zone", "b")),),
        fallbacks=(ANY,),
        spread=Spread(label="gpu_nvidia", placed=("a",)),
    )
    assert likely_mistake_warnings(view, ANY.is_true("gpu_nvidia"), options) == ()
    assert likely_mistake_warnings(View.of([]), TYPO, Options(spread=Spread(label="zoone"))) == (), (
        "without nodes, no key is known"
    )


def test_nodes_that_are_not_there_are_told_first(view):
    options = Options(avoid=("aa",), anti_affinity=AntiAffinity(label="zone", apart_from=("a",)))
    assert likely_mistake_warnings(view, TYPO, options) == ("no node is called 'aa' (did you mean 'a'?)", SAID)


def test_keys_of_gone_nodes_are_known_and_those_beyond_the_bound_are_not(view, node):
    for state in (NodeState.DEAD, NodeState.LEFT, NodeState.ALIVE):
        assert likely_mistake_warnings(view.replace(node("c", {"zoone": "a"}, state=state)), TYPO) == ()
    assert likely_mistake_warnings(
        View.of([node("a", {"zone": "a"}), node("c", {"zoone": "a"})]), TYPO, max_records=1
    ) == (SAID,)


def test_a_task_may_have_meant_a_backend_and_a_query_never(view):
    options = Options(prefer=(Preference(requirement=ANY.is_true("mlxx")),))
    assert likely_mistake_warnings(view, ANY, options, of_task=True) == (
        "no known node has mlxx; did you mean the backend mlx?",
    )
    assert likely_mistake_warnings(view, ANY, options) == ("no known node has mlxx",)
    assert likely_mistake_warnings(view, ANY.is_true("mlxx"), of_task=True) == ("no known node has mlxx",), (
        "the option needs a label"
    )


def test_a_prefix_of_an_id_in_a_requirement_gets_the_pattern(view):
    (warning,) = likely_mistake_warnings(view, PlacementRequirement().equals("node.id", "5a60"))
    assert warning.endswith("did you mean node.id=5a60*?")


@pytest.mark.parametrize(
    ("typed", "better"),
    [
        ("gpu_vram_mb>=20GiB", "gpu[vram_mb>=20GiB]"),
        ("gpu_vram_mb>=20000", "gpu[vram_mb>=20000]"),
        ("gpu_vram_mb>=30GiB", None),
        ("gpu_vram_mb>=8GiB", None),
    ],
)
def test_a_refusal_names_the_term_that_finds_the_larger_of_two_cards(typed, better):
    cards = [DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=size) for size in (12288, 24576)]
    view = View.of(
        [NodeRecord(node_id="box", name="box", capabilities=NodeCapabilities({"gpu_vram_mb": 12288}, cards))]
    )
    hints = explain_find(view, parse_requirement(typed), now=0).hints
    assert [hint.rpartition("; write ")[2] for hint in hints] == ([better] if better else [])
    assert better is None or explain_find(view, parse_requirement(better), now=0).chosen
