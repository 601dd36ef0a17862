import attrs
import pytest
from shoal.capabilities import NodeCapabilities, parse_requirement
from shoal.placement import NodeRecord, Task, View, find_suitable_nodes, place
from shoal.placement.explain.explanation import explain_find
from shoal.placement.nodes.runtimes import Runtime, matching_runtimes

RAY = Runtime(name="ray", instance="1", handle="10.0.0.7:6379", roles=("worker",), actors=("A",))
HEAD = Runtime(name="ray", instance="2", handle="10.0.0.7:6380", roles=("head",), actors=("B",))


@pytest.fixture
def view():
    gpu = NodeCapabilities({"gpu_nvidia": True, "gpu_vram_mb": 24564})
    rows = [
        NodeRecord(node_id="a" * 32, name="a", capabilities=gpu, runtimes=(RAY, HEAD), vitals_at=0.0),
        NodeRecord(node_id="b" * 32, name="b", capabilities=gpu, vitals_at=0.0),
        NodeRecord(node_id="c" * 32, name="c", capabilities=NodeCapabilities(), runtimes=(RAY,), vitals_at=0.0),
    ]
    return View.of(rows, here="a" * 32)


def names(view, text):
    return sorted(record.name for record in find_suitable_nodes(view, parse_requirement(text), now=0.0).nodes)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("runtime(ray)", ["a", "c"]),
        ("runtime(ray), gpu_vram_mb>=20000", ["a"]),
        ("runtime(ray, actor=B)", ["a"]),
        ("runtime(ray, actor=A, role=head)", []),  # both labels must belong to the same instance
        ("runtime(dask)", []),
        ("!runtime(ray)", ["b"]),
        ("(runtime(ray, role=head) | !gpu_nvidia)", ["a", "c"]),
    ],
)
def test_a_runtime_requirement_finds_the_nodes_that_run_that_runtime(view, text, found):
    assert names(view, text) == found


def test_a_runtime_requirement_works_in_placements_and_explanations(view):
    decision = place(view, Task(requirement=parse_requirement("runtime(ray, actor=B)")), now=0.0)
    assert decision.node.name == "a"
    told = explain_find(view, parse_requirement("runtime(dask)"), now=0.0)
    assert told.eligible_count == 0
    assert told.totals[0].item.text == "runtime(dask)"


def test_matching_runtimes_returns_only_the_runtimes_that_a_requirement_key_selects():
    assert [runtime.handle for runtime in matching_runtimes((RAY, HEAD), "runtime/ray/role/head")] == ["10.0.0.7:6380"]
    assert matching_runtimes((RAY, attrs.evolve(RAY, name="x")), "gpu_nvidia") == ()
