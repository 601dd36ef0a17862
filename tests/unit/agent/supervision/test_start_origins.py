"""Which start a worker came from, with the whole loop in virtual time. The tests play the job queue."""

import math
from pathlib import Path

import pytest
from shoal.agent.client.methods.holding import PendingReservation
from shoal.agent.client.start_claims import record_claims_for_supervisor
from shoal.agent.errors import Refused, Unreachable, UpdateFailed


@pytest.fixture
def jobs(cluster, tmp_path):
    """The submitted jobs. Job 1 waits for the claim `claim-1` until the test runs it, and so on."""

    def note(job):
        Path(job.start_lock.create_lock_file(str(tmp_path)).decode()).write_text(
            f"claim-{job} {cluster.published_by_jobs}\n"
        )

    cluster.on_job = note
    cluster.published_by_jobs = "web"
    return cluster.jobs


def grant(job, node):
    job.task |= {"state": "running", "attempt": 1, "node": node, "logs": [{"node_id": f"id-{node}"}]}
    job.output = f"the output of job {job}"


def run(cluster, job, node, state="ready"):
    grant(job, node)
    return cluster.add_worker(node, state, job.batch.spec.terms.labels, claim_id=f"claim-{job}")


def occupy(cluster):
    cluster.holding = {f"job{at}": (node, math.inf) for at, node in enumerate("aabb")}


def test_later_job_that_starts_first_does_not_cancel_the_earlier_job(cluster, clock, jobs):
    with cluster.supervise(2, command=["serve"], node="a"):
        assert clock.wait(lambda: len(jobs) == 2, 5)
        run(cluster, jobs[1], "a")
        clock.sleep(0.5)
        assert [job.start_lock.is_released for job in jobs] == [False, True]


@pytest.mark.parametrize(("published", "keeps_turn"), [("web", True), ("", False), ("sidecar", False)])
def test_unrelated_worker_does_not_cancel_a_queued_job_that_publishes_the_service(
    cluster, clock, jobs, published, keeps_turn
):
    cluster.published_by_jobs = published
    occupy(cluster)
    with cluster.supervise(2, command=["serve"]):
        clock.sleep(5)
        cluster.add_worker("b")
        clock.sleep(5)
        assert jobs[0].start_lock.is_released is not keeps_turn


@pytest.mark.parametrize(("then", "calls"), [("waits", 1), ("is refused", 2), ("returns", 2), ("keeps its claim", 2)])
def test_unrelated_new_worker_does_not_cancel_a_launch_that_waits_for_resources(cluster, clock, then, calls):
    def start(node, **_):
        nodes.append(node)
        reserving = PendingReservation({"wait_s": True}, None)
        reserving.report_progress("next in line")
        if then == "is refused":
            reserving.retry_delay_after(Refused("no"), has_connected=True)
        if then == "keeps its claim":
            record_claims_for_supervisor([{"claim_id": "download", "node_id": "id-a"}])
        if then != "returns":
            clock.sleep(100)

    nodes = []
    occupy(cluster)
    with cluster.supervise(2, start=start):
        clock.sleep(5)
        cluster.add_worker("b")
        clock.sleep(5)
    assert nodes == [None] * calls


def test_launches_with_the_same_claim_id_on_two_nodes_are_tracked_separately(cluster, clock):
    def start(node, **_):
        record_claims_for_supervisor([{"claim_id": "actor", "node_id": f"id-{node}"}])
        clock.sleep(1)
        if node == "a":
            cluster.add_worker("a", claim_id="actor")
        else:
            clock.sleep(5)
            raise MemoryError

    with cluster.supervise(2, start=start):
        cluster.await_line("the start on b has failed: MemoryError", 10)


def test_worker_may_use_a_claim_that_an_earlier_launch_acquired(cluster, clock):
    def start(**_):
        if not pool:
            pool.extend(["first", "second", "third"])
            record_claims_for_supervisor([{"claim_id": claim_id, "node_id": "id-a"} for claim_id in pool])
        cluster.add_worker("a", claim_id=pool.pop())

    pool = []
    lines = []
    with cluster.supervise(2, start=start, node="a", report=lines.append):
        clock.sleep(20)
    assert len(cluster.instances()) == 2
    assert [line for line in lines if "cancels" in line] == []


def test_exited_worker_is_replaced_although_its_helper_process_still_holds_a_claim(cluster, clock, monkeypatch):
    def start(node, **_):
        record_claims_for_supervisor([{"claim_id": "cache", "node_id": f"id-{node}", "name": node}], is_handover=True)
        workers.append(cluster.add_worker(node))

    monkeypatch.setattr(
        "shoal.agent.supervision.loop.watch_for_actor_load_failure", lambda *_: None
    )  # the helper lives on
    workers = []
    with cluster.supervise(1, start=start):
        clock.sleep(20)
        cluster.remove(workers[0])
        assert clock.wait(lambda: len(workers) == 2, 20)


@pytest.mark.parametrize("claim_ids", [("first", "second"), ("actor", "actor")])
def test_queued_launch_succeeds_when_another_agent_on_the_machine_grants_the_claim(
    cluster, clock, monkeypatch, claim_ids
):
    def start(**_):
        claim_id, node = unused.pop()
        owner = f"beside-{node}"
        cluster.add_node(owner, slots=0)
        record_claims_for_supervisor(
            [{"claim_id": claim_id, "node_id": f"id-{owner}", "name": owner}], is_handover=True
        )
        clock.sleep(2)
        cluster.add_worker(node, claim_id=claim_id)

    monkeypatch.setattr("shoal.agent.supervision.loop.watch_for_actor_load_failure", lambda *_: None)
    unused = list(zip(claim_ids, "ab", strict=True))
    occupy(cluster)
    with cluster.supervise(2, start=start) as supervisor:
        first, _ = supervisor.wait(20)
        unused.append((first.claim_id, first.node))
        cluster.remove(first.instance)
        assert clock.wait(lambda: len(cluster.instances()) == 2, 20)


def test_reappearing_worker_is_not_mistaken_for_an_actor_that_is_still_loading(cluster, clock, monkeypatch):
    def start(node, **_):
        nodes.append(node)
        record_claims_for_supervisor(
            [{"claim_id": f"new-{len(nodes)}", "node_id": "id-a", "name": "a"}], is_handover=True
        )

    monkeypatch.setattr("shoal.agent.supervision.loop.watch_for_actor_load_failure", lambda *_: None)
    nodes = []
    cluster.add_worker("a")
    with cluster.supervise(2, start=start, node="a"):
        clock.sleep(15)
        away = cluster.rows.pop()
        clock.sleep(0.1)
        cluster.rows.append(away)
        clock.sleep(5)
        assert nodes == ["a", "a"]
        cluster.rows.pop()  # both actors are still loading, so they fill the count
        clock.sleep(10)
    assert nodes == ["a", "a"]


def test_reappearing_worker_cancels_the_launch_of_its_replacement(cluster, clock):
    def start(**_):
        if not cluster.rows and not away:  # the later actors are slow, and will claim for themselves
            record_claims_for_supervisor([{"claim_id": "first", "node_id": "id-a"}])
            cluster.add_worker("a", claim_id="first")

    away = []
    with cluster.supervise(2, start=start, node="a"):
        clock.sleep(15)
        away.append(cluster.rows.pop())
        clock.sleep(0.1)
        cluster.rows.extend(away)
        cluster.await_line("cancels the start on a: it is no longer needed", 5)


@pytest.fixture
def on_demand(cluster, clock, jobs):
    """An on-demand service that has queued a start, to try its command."""
    cluster.version = "0.8.0"
    cluster.errors["call claims"] = Unreachable("away")
    with cluster.supervise(None, command=["serve"], idle="90s", restart=True):
        assert clock.wait(lambda: jobs, 5)
        yield


@pytest.mark.usefixtures("on_demand")
def test_node_is_excluded_when_a_cancelled_launch_later_fails_on_it(cluster, clock, jobs):
    grant(jobs[0], "a")
    other = cluster.add_worker("b", "starting", jobs[0].batch.spec.terms.labels)
    clock.sleep(1)
    cluster.remove(other)
    assert clock.wait(lambda: len(jobs) == 2, 5)

    loading = run(cluster, jobs[0], "a", "starting")
    clock.sleep(1)
    cluster.remove(loading)
    jobs[0].end("exit code 3")
    clock.sleep(5)
    assert 'node.id!="id-a"' in jobs[-1].batch.spec.request.get("requirement", "")


@pytest.mark.usefixtures("on_demand")
def test_failed_load_does_not_stop_another_starting_worker_on_the_same_node(cluster, clock, jobs):
    other = cluster.add_worker("a", "starting", jobs[0].batch.spec.terms.labels)
    loading = run(cluster, jobs[0], "a", "starting")
    clock.sleep(1)
    cluster.remove(loading)
    jobs[0].end("exit code 3")
    clock.sleep(20)
    assert (cluster.instances(), len(jobs)) == ([other], 1)


def test_aborted_update_shows_the_log_of_the_worker_that_hung(cluster, clock, jobs):
    with cluster.supervise(3, command=["serve"], restart=True, start_time=20) as supervisor:
        assert clock.wait(lambda: len(jobs) == 2, 5)
        run(cluster, jobs[0], "a", "starting")
        run(cluster, jobs[1], "b", "starting")
        assert clock.wait(lambda: len(jobs) == 3, 5)
        clock.sleep(2)
        run(cluster, jobs[2], "a", "starting")
        with pytest.raises(UpdateFailed) as failed:
            supervisor.wait(60)
    assert failed.value.message.splitlines()[1:] == [
        "b1 on b: it did not become ready within the start time",
        "the log of job 2 ends with:",
        "  the output of job 2",
    ]
