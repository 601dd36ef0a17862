"""A count of 0, which ends workers and runs no supervisor."""

from types import SimpleNamespace

import pytest
from shoal.agent.errors import NoMatch, NoPermission, Partial, Refused, Unreachable


def ended(cluster, **options):
    with cluster.supervise(0, **options) as supervisor:
        assert supervisor.wait() == ()
    return cluster.lines


@pytest.mark.parametrize(
    ("choice", "left"),
    [
        ({}, []),
        ({"node": "b"}, ["a1", "c1"]),
        ({"avoid": "b"}, ["b1"]),
        ({"avoid": ["a", "id-c"]}, ["a1", "c1"]),
        ({"node": ["a", "b"], "avoid": "b"}, ["b1", "c1"]),
    ],
)
def test_scaling_to_zero_stops_workers_only_on_the_selected_nodes(cluster, clock, choice, left):
    cluster.add_node("c")
    gone = [instance for instance in map(cluster.add_worker, "abc") if instance not in left]
    assert ended(cluster, **choice) == [f"stops {each} on {each[0]}: the count is 0" for each in gone]
    assert (cluster.instances(), cluster.supervisors, clock.now) == (left, [], 0.5)


def test_scaling_to_zero_spares_the_workers_of_other_services_and_users(cluster):
    for other in ({"name": "webs"}, {"user": "bob"}, {"claim_id": None}, {"name": "wbe", "user": "bob"}):
        cluster.add_worker("a", **other)
    assert ended(cluster) == ["has no workers of yours to stop; did you mean webs?"]
    assert (ended(cluster, name="chat")[1], len(cluster.rows)) == ("has no workers of yours to stop", 4)


def test_scaling_to_zero_suggests_no_other_name_when_the_service_runs_on_another_node(cluster):
    cluster.add_worker("a")
    assert ended(cluster, node="b") == ["has no workers of yours to stop"]


@pytest.mark.parametrize(("shown_for", "waits"), [(1, 1), (9, 2)])
def test_scaling_to_zero_waits_up_to_2_s_for_stopped_workers_to_disappear(cluster, clock, shown_for, waits):
    cluster.add_worker("b")
    cluster._cancel = lambda _: cluster.after(shown_for, cluster.rows.clear)
    ended(cluster)
    assert clock.now - cluster.times[0] == pytest.approx(waits, abs=0.06)


def test_scaling_to_zero_is_refused_while_a_reachable_supervisor_runs(cluster):
    cluster.add_worker("a")
    for node in "ab":
        cluster.add_supervisor(node, {"count": 1})
    with pytest.raises(Refused, match="a supervisor of web runs on a and b, and would start the workers again") as no:
        ended(cluster)
    assert no.value.hint == "stop it first: with Ctrl-C, or on its node with shoal supervise web --uninstall"
    cluster.is_isolated = True
    with pytest.raises(Refused, match="runs on a, and"):
        ended(cluster)
    del cluster.supervisors[0]
    assert ended(cluster) == ["stops a1 on a: the count is 0"]


def test_scaling_to_zero_reports_unreachable_nodes_but_ignores_workers_that_already_exited(cluster):
    for node in "ab":
        cluster.add_worker(node)
    cluster.errors["call cancel"] = Unreachable("no answer")
    with pytest.raises(Partial, match="cannot stop a1 on a: no answer\ncannot stop b1 on b: no answer") as partial:
        ended(cluster)
    assert partial.value.hint == "repeat this when the node is back"
    cluster.errors["call cancel"] = NoMatch("no such claim")
    assert len(ended(cluster)) == 4


def test_scaling_to_zero_shows_the_hint_of_a_node_that_denies_permission(cluster):
    for node in "ab":
        cluster.add_worker(node)
    cluster.errors["call cancel"] = NoPermission("the claim belongs to ann on desk", hint="run the command on desk")
    with pytest.raises(Partial, match="cannot stop b1 on b: the claim belongs to ann on desk") as partial:
        ended(cluster)
    assert partial.value.hint == "run the command on desk"


@pytest.mark.parametrize("state", ["dead", "left"])
def test_scaling_to_zero_warns_about_an_unreachable_worker_on_a_down_node(cluster, state):
    runtimes = [SimpleNamespace(runtime="web", instance="c1"), SimpleNamespace(runtime="other", instance="c2")]
    cluster.add_node("c", state=state, runtimes=runtimes)
    warning = "warning: cannot reach c1 on c, which is down or cut off; repeat this when that node is back"
    assert ended(cluster) == [warning]
    assert ended(cluster, avoid="c")[1:] == ["has no workers of yours to stop"]
    cluster.add_worker("a")
    assert ended(cluster)[2:] == [warning, "stops a1 on a: the count is 0"]
    cluster.add_worker("c", "suspect")
    assert ended(cluster)[4:] == ["stops c1 on c: the count is 0"]


def test_scaling_to_zero_waits_for_a_new_agent_to_join_the_cluster(cluster):
    cluster.status_of_agent = {"seeds": 1}
    cluster.after(9, lambda: cluster.add_worker("b"))
    assert ended(cluster) == ["stops b1 on b: the count is 0"]
    assert cluster.arguments_of("published") == [{"count": 0, "shoal.revision": 0, "shoal.edition": 1}]
