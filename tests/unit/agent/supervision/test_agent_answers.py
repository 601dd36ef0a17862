"""How a supervisor reads its agent's answers."""

import socket
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from shoal.agent.client.values import Picture, Worker, Workers
from shoal.agent.errors import BadRequirement, Unreachable
from shoal.agent.jobs.lifecycle.relayed_connection import reset_connection
from shoal.agent.supervision.capacity import CapacityFinder
from shoal.agent.supervision.core.node_failures import NodeFailureTracker
from shoal.agent.supervision.core.node_order import WorkerDistribution, best_node_for_worker
from shoal.agent.supervision.core.values import CapacitySearch, NodeTopology, ServiceSpec, WorkerClaim
from shoal.agent.supervision.observer import ServiceObserver
from shoal.agent.supervision.reachability import probe_worker_port, worker_port_on_node
from shoal.agent.supervision.worker_calls import next_revision

ANNS, BOBS = (Worker("w", user, "-", "a", user=user, claim_id=user) for user in ("ann", "bob"))


def view_of(found):
    shoal = Mock(
        workers=lambda name, user: found,
        show=lambda: SimpleNamespace(name="desk", node_id="a", generation=1),
        status=dict,
    )
    return ServiceObserver(shoal, "w").read_view("ann", lambda workers: ())


def test_supervisor_ignores_workers_of_other_users_and_workers_without_a_claim():
    view = view_of(Workers([ANNS, BOBS, ANNS._replace(claim_id=None)], supervisors=(BOBS,)))
    assert (view.workers, view.supervisors, view.other_users) == ([ANNS], [], ("bob",))


def test_supervisor_detects_that_its_agent_is_cut_off_from_the_cluster():
    assert view_of(Workers()).isolated_node_id is None
    assert view_of(Workers(picture=lambda: Picture(isolated=True))).isolated_node_id == "a"


@pytest.mark.parametrize(
    ("answer", "eviction"),
    [
        ({"stop": "made way for chat of ann", "eviction": "unload"}, "unload"),
        ({"stop": "was evicted from a by ann@desk", "eviction": "requeue"}, "requeue"),
        ({"stop": "was cancelled by ann@desk", "eviction": ""}, ""),
        # A node of 0.19.0 sends only the text.
        ({"stop": "was evicted for chat of ann"}, "unload"),
        ({"stop": "was evicted from a by root@a: kernel update"}, "lose"),
        ({"stop": "was stopped after 10m without a request"}, ""),
        ({"stop": ""}, ""),
    ],
)
def test_supervisor_learns_of_an_eviction_from_the_field_or_from_an_older_nodes_text(answer, eviction):
    observer = ServiceObserver(Mock(call=Mock(return_value=answer)), "w")
    assert observer.fetch_cancellation(ANNS) == (answer["stop"], eviction)


def room_among(*ways, gpus_taken=0):
    eligible = [{"node_id": way, "name": way, "way": way} for way in ways]
    shoal = Mock(call=Mock(return_value={"explanation": {"eligible": eligible}, "nodes": [{"gpus_taken": gpus_taken}]}))
    return CapacityFinder(shoal, {}).find_free_nodes(CapacitySearch(9))


def test_model_falls_back_to_cpu_only_if_no_gpu_can_become_free():
    assert list(room_among("cpu", "offload", "gpu").names_by_id) == ["gpu"]
    assert list(room_among("cpu").names_by_id) == ["cpu"]
    waits = room_among("cpu", "offload", gpus_taken=1)
    assert (waits.names_by_id, waits.has_busy_node) == ({}, True)


def room_in(*rows, level="write", **request):
    def call(name, asked=None):
        if name == "hello":
            return {"level": level}
        return {"explanation": {"eligible": rows[: asked["limit"]], "eligible_count": len(rows)}}

    finder = CapacityFinder(Mock(call=call), request)
    finder.user = "ann"
    return finder.find_free_nodes(CapacitySearch(2))


def node(name, workers=0, **more):
    usual = {"tier": "fresh", "weight": 100, "has_gpus": False, "published": {"bob": workers}}
    return {"node_id": name, "name": name, "workers": workers} | usual | more


@pytest.mark.parametrize(
    ("published", "level", "why"),
    [
        ({"ann": 47, "bob": 16}, "write", ""),
        ({"ann": 1, "bob": 63}, "admin", "a: it has its limit of 64 workers and supervisors"),
        ({"ann": 48}, "write", "a: it has its limit of 48 workers and supervisors for one user"),
        ({"ann": 48}, "admin", ""),
        ({"ann": 49}, "write", ""),
        ({"bob": 48}, "write", ""),
    ],
)
def test_a_node_at_its_limit_of_workers_is_skipped_and_the_limit_is_named(published, level, why):
    free = room_in(node("a", published=published), level=level)
    assert (bool(free.names_by_id), free.no_capacity_reason, free.has_busy_node) == (
        not why,
        why and f"the nodes that fit are full ({why})",
        False,
    )


def test_capacity_search_finds_one_free_node_among_100_full_nodes():
    assert list(room_in(*(node(f"n{at}", 64) for at in range(100)), node("last"), gpus=1).names_by_id) == ["last"]


@pytest.mark.parametrize("unlike", [{"weight": 50}, {"has_gpus": True}, {"tier": "stale"}])
def test_request_without_gpus_prefers_the_node_with_the_fewest_workers(unlike):
    rows = node("a", 2), node("b", 1), node("c", 1), node("d", 0, **unlike)
    assert "".join(room_in(*rows, cpus=1).names_by_id) == "bcad"
    for request in ({"gpus": 0.5}, {"gpu_memory": "4GiB"}, {"task": {"model": "m"}}):
        assert "".join(room_in(*rows, **request).names_by_id) == "abcd"


@pytest.mark.parametrize(
    ("server", "other", "first"),
    [
        ({"workers": 1}, {"cpus": 4}, "server"),
        ({"workers": 8}, {"cpus": 4}, "other"),
        ({"workers": 0}, {"cpus": 64}, "other"),
        ({"workers": 1}, {}, "other"),
        ({"workers": 20}, {"is_overloaded": True}, "server"),
        ({"workers": 20}, {"is_embedded": True}, "server"),
        ({"workers": 1, "is_overloaded": True}, {"is_overloaded": True}, "other"),
    ],
)
def test_nodes_are_ranked_by_workers_per_cpu_with_overloaded_or_embedded_nodes_last(server, other, first):
    rows = node("server", cpus=32, **server), node("other", **{"cpus": 32, **other})
    for order in (rows, rows[::-1]):
        assert next(iter(room_in(*order, cpus=1).names_by_id)) == first


def test_worker_port_probe_reports_a_closed_port_only_on_the_workers_own_node():
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        worker = ANNS._replace(handle=f"127.0.0.1:{server.getsockname()[1]}")
        assert "firewall" in probe_worker_port(worker, "127.0.0.1:7931")
        assert probe_worker_port(worker, "127.0.0.2:7931") == probe_worker_port(ANNS, "127.0.0.1:7931") == ""
        server.listen()
        assert probe_worker_port(worker, "127.0.0.1:7931") == ""


@pytest.mark.parametrize("refuses", [True, False])
def test_worker_port_probe_tells_a_relays_refusal_from_a_close_and_blames_no_firewall(monkeypatch, refuses):
    monkeypatch.setattr("shoal.agent.supervision.reachability._REFUSAL_TIMEOUT_SECONDS", 60)
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        worker = ANNS._replace(handle=f"127.0.0.1:{server.getsockname()[1]}")
        problem = pool.submit(probe_worker_port, worker, "127.0.0.1:7931")
        (reset_connection if refuses else socket.socket.close)(server.accept()[0])
    assert ("its relay" in problem.result(), "firewall" in problem.result()) == (refuses, False)


@pytest.mark.parametrize(
    ("handle", "port"),
    [("h:1", 1), ("h:65535", 65535), ("h:0", None), ("h:65536", None), ("h:x", None), ("g:1", None), (":1", None)],
)
def test_worker_port_is_returned_only_for_a_valid_port_on_the_workers_node(handle, port):
    assert worker_port_on_node(ANNS._replace(handle=handle), "h:7931") == port


def test_worker_port_probe_reports_no_answer_on_a_connect_timeout(monkeypatch):
    monkeypatch.setattr(socket, "create_connection", dial := Mock(side_effect=TimeoutError))
    assert "at h:1 (no answer);" in probe_worker_port(ANNS._replace(handle="h:1"), "h:7931")
    dial.assert_called_once_with(("h", 1), 4)


def excluded(name, *texts, key="gpu_count", kind="requirement"):
    return {
        "name": name,
        "node_id": name,
        "reasons": [{"kind": kind, "text": t, "terms": [{"key": key}]} for t in texts],
    }


OLD = excluded("old", "needs an upgrade", kind="agent_version")


@pytest.mark.parametrize(
    ("verdict", "rows", "why"),
    [
        ("infeasible", [], "no available node fits"),
        (
            "infeasible",
            [excluded("a", "no GPU", "no RAM"), excluded("b", "x")],
            "no available node fits (a: no GPU)",
        ),
        ("infeasible", [excluded("b", "no GPU"), excluded("a", "has only 2")], "fits (a: has only 2)"),
        ("busy", [excluded("a", "no GPU"), excluded("near", "in use")], "the nodes that fit are busy (near: in use)"),
        ("busy", [excluded("a", "", key="node.id"), excluded("b", "", key="node.name"), excluded("c", "x")], "(c: x)"),
        ("busy", [excluded("a", "x"), OLD, OLD | {"name": "older"}], "busy (a: x; old: needs an upgrade)"),
        ("busy", [OLD], "busy (old: needs an upgrade)"),
    ],
)
def test_no_capacity_reason_names_the_closest_matching_node(cluster, verdict, rows, why):
    misses = [{"node_id": "near", "lasting": False}, *({"node_id": node, "lasting": True} for node in "ab")]
    answer = {"verdict": verdict, "eligible": [], "near_misses": misses}
    cluster._explain = lambda asked: {"explanation": answer | {"excluded": rows[: asked["limit"]]}}
    free = CapacityFinder(cluster, {}).find_free_nodes(CapacitySearch(2))
    assert (free.no_capacity_reason.endswith(why), free.has_busy_node, free.names_by_id) == (
        True,
        verdict == "busy",
        {},
    ), free


def test_no_capacity_reason_quotes_the_requirement_when_no_node_has_the_required_name(cluster):
    free = CapacityFinder(cluster, {"requirement": 'node.name="box"'}).find_free_nodes(CapacitySearch())
    assert free.no_capacity_reason == 'no available node fits (it requires node.name="box")'


@pytest.mark.parametrize(("count", "supervised", "warns"), [(1, 0, True), (2, 0, False), (1, 2, False), (2, 2, True)])
def test_update_that_changes_neither_command_nor_count_gets_a_warning(cluster, count, supervised, warns):
    labels, hints = {"shoal.digest": "same", "shoal.revision": 0}, []
    cluster.add_worker("a", labels=labels)
    if supervised:
        cluster.add_supervisor("b", labels | {"count": supervised})
    next_revision(cluster, ServiceSpec("web", count, "same"), report_hint=hints.append)
    assert bool(hints) is warns


def test_capacity_search_sends_the_workers_resources_and_the_excluded_nodes(cluster):
    task = {"model": "m", "workload_class": "web"}
    finder = CapacityFinder(cluster, {"gpus": 1, "cpus": 2, "ttl_s": 5, "task": task, "requirement": "x"})
    finder.learned_requirement = "ray"
    finder.find_free_nodes(CapacitySearch(5000, excluded_nodes=("c", "d")))
    task = {"model": "m", "requirement": '((x), (node.id!="c", node.id!="d")), (ray)'}
    assert cluster.arguments_of("call explain") == [
        {"gpus": 1, "cpus": 2, "task": task, "limit": 1000, "features": ["publish"]}
    ]
    assert finder.requirement_for(CapacitySearch(excluded_nodes=("c",), only_node="d")) == '(x), (node.id="d")'
    assert (
        finder.requirement_for(CapacitySearch(excluded_nodes=("c", "d"), only_node="d"))
        == '(x), (node.id!="d", node.id="d")'
    )
    assert (
        finder.find_free_nodes(CapacitySearch(excluded_nodes=("d",), only_node="d")).no_capacity_reason
        == "this node cannot take another worker now"
    )


def search_in_place_of(workers):
    claims = tuple(map(WorkerClaim.of, workers))
    return CapacitySearch(in_place_candidates=tuple(claim.node_id for claim in claims), outdated_claims=claims)


def test_node_qualifies_for_in_place_replacement_only_if_the_new_worker_would_fit(cluster):
    def explain(asked, explain=cluster._explain):
        if "id-b" in asked["task"]["requirement"]:
            raise BadRequirement("it contradicts itself")
        return explain(asked)

    cluster.add_node("c", slots=0)
    for node in "aabbc":
        cluster.add_worker(node)
    cluster._explain, search = explain, search_in_place_of(cluster.rows)
    assert CapacityFinder(cluster, {}).find_free_nodes(search).in_place_nodes == ["id-a"]
    cluster.remove(cluster.rows[2].instance)
    assert not CapacityFinder(cluster, {}).find_free_nodes(search).in_place_nodes


def test_slow_unsuccessful_capacity_search_is_repeated_sooner_if_the_cluster_changed(cluster, clock):
    def explain(asked, explain=cluster._explain):
        clock.now += 0.125
        return explain(asked)

    def searches_after(seconds, *, has_changed=False, limit=1):
        clock.now, finder.has_cluster_changed, cluster.asked = clock.now + seconds / 8, has_changed, []
        finder.find_free_nodes(CapacitySearch(limit))
        return bool(cluster.arguments_of("call explain"))

    cluster._explain, finder = explain, CapacityFinder(cluster, {"gpus": 1, "options": {}, "requirement": "x"})
    assert [searches_after(0), searches_after(0)] == [True, True], "room may be gone at any time"
    cluster.nodes.clear()
    assert [searches_after(seconds) for seconds in (0, 1999, 1)] == [True, False, True], "two questions of 1/8 s"
    assert [searches_after(199, has_changed=True), searches_after(1)] == [False, True]
    assert searches_after(0, limit=2)
    assert searches_after(0)
    cluster.errors["call find"] = Unreachable("away")
    assert not searches_after(9, has_changed=True)
    assert cluster.arguments_of("call find") == [{"requirement": "x", "limit": 1, "labels": False, "gpus": 1}]
    cluster.errors["call explain"] = Unreachable("away")
    assert searches_after(1)
    assert finder.find_free_nodes(CapacitySearch()).no_capacity_reason == "away"


def chosen_among(*rows, workers_on=(), racks=None):
    sites = {name: NodeTopology(spread_domain=rack) for name, rack in (racks or {}).items()}
    return best_node_for_worker(
        room_in(*rows, cpus=1), WorkerDistribution(workers_on, sites), WorkerDistribution((), sites), NO_FAILURES, ()
    )


NO_FAILURES = NodeFailureTracker(1).snapshot(0.0)
PROGRAM = node("program", prefers_lasting_node=True, is_overloaded=False, way="one_gpu", gpu="fast")
SERVER = node("server", is_overloaded=False, way="one_gpu", gpu="fast")


@pytest.mark.parametrize(
    ("change", "chosen"),
    [
        ({}, "server"),
        ({"is_embedded": True}, "server"),
        ({"gpu": "small_apu"}, "program"),
        ({"is_overloaded": True}, "program"),
        ({"weight": 10}, "program"),
        ({"tier": "suspect"}, "program"),
    ],
)
def test_placement_prefers_an_equally_good_permanent_node_to_a_transient_node(change, chosen):
    assert chosen_among(PROGRAM, SERVER | change, workers_on=["server"]) == chosen


def test_transient_node_is_chosen_when_it_is_the_only_node_or_improves_the_spread():
    assert chosen_among(PROGRAM) == "program"
    assert chosen_among(PROGRAM, SERVER, workers_on=["server"], racks={"server": "a", "program": "b"}) == "program"
