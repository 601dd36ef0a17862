"""The tries of exec, with a fake agent and fake copies: a node's fault never uses up a job."""

import contextlib

import pytest
from shoal.agent.client.claim import NotReserved
from shoal.agent.errors import NoMatch, Refused, Unreachable
from shoal.agent.jobs.attached import job_starter
from shoal.agent.jobs.model.keeper_messages import (
    CopyEnded,
    CopyReady,
    StartCommandRequest,
    StopCommandRequest,
    exit_report_for_error,
)

NO_LOGIN, NO_DIRECTORY = (
    exit_report_for_error(Unreachable("no login"), skip=True),
    exit_report_for_error(Refused("no directory")),
)
FOREIGN = exit_report_for_error(Refused("not built for it")).replace(is_foreign=True)


class Cluster(job_starter.StartObserver):
    """Grants the first nodes that are not avoided. `faults`: the ends of a node's next copies, before any is ready."""

    def __init__(self, grant, **faults):
        self._grant, self._faults = grant, faults
        self.now, self.requests, self.started, self.told = 0.0, [], [], []

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def on_node_skipped(self, reason):
        self.told.append(reason)

    def wait_for_claims(self, args, on_wait):
        self.requests.append(args)
        free = [node for node in self._faults if node not in args.get("options", {}).get("avoid", ())]
        if len(free) < args.get("copies", 1):
            raise NotReserved.of({"verdict": "infeasible"})
        return contextlib.ExitStack(), self._grant(*free[: args.get("copies", 1)])

    def make_copy(self, spec, launch, claim, inbox, rank):
        cluster = self

        class Copy:
            def send(self, message):
                cluster.started += [claim["name"]] * isinstance(message, StartCommandRequest)
                if isinstance(message, StartCommandRequest | StopCommandRequest):
                    inbox.post(self, CopyEnded(code=0))

            def close(self):
                pass

        faults = self._faults[claim["name"]]
        if FOREIGN in faults and not spec.terms.skips_foreign:
            faults = []
        inbox.post(copy := Copy(), faults.pop(0) if faults else CopyReady())
        return copy


@pytest.fixture
def run(spec, grant, monkeypatch):
    def run(wait, copies=None, **faults):
        cluster = Cluster(grant, **faults)
        monkeypatch.setattr(job_starter, "time", cluster)
        job = spec.replace(request={"copies": copies}) if copies else spec
        assert job_starter.JobStarter(cluster, job, wait, cluster).reserve_and_run(cluster.make_copy).exit_code == 0
        return cluster

    return run


@pytest.mark.parametrize("fault", [NO_LOGIN, NO_DIRECTORY, FOREIGN])
def test_job_starts_on_the_next_node_if_the_first_node_cannot_run_it(run, fault):
    cluster = run(0, a=[fault], b=[])
    assert (cluster.started, cluster.told) == (["b"], [fault.error_message])


def test_job_retries_a_failed_login_to_its_only_node_with_exponential_backoff(run):
    cluster = run(3600, a=[NO_LOGIN] * 3)
    assert (cluster.started, cluster.told, cluster.now) == (["a"], ["no login"], 2 + 4 + 8)
    assert cluster.requests[-1]["waited_s"] == 14


@pytest.mark.parametrize("wait", [0, 5])
def test_error_after_the_wait_timeout_names_the_skipped_nodes(run, wait):
    with pytest.raises(NoMatch, match="skipped: a"):
        run(wait, a=[NO_LOGIN] * 9)


def test_a_job_fails_only_if_every_node_lacks_its_directory(run):
    with pytest.raises(Refused, match="no directory"):
        run(3600, a=[NO_DIRECTORY], b=[NO_DIRECTORY])
    assert run(3600, a=[NO_DIRECTORY] * 9, b=[NO_LOGIN]).started == ["b"]


def test_gang_job_starts_no_copy_until_all_its_nodes_can_start(run):
    assert run(0, copies=2, a=[], b=[NO_LOGIN], c=[]).started == ["a", "c"]


@pytest.mark.parametrize("wait", [0, 3600])
def test_program_for_the_wrong_architecture_is_launched_at_once_if_no_node_can_run_it(run, wait):
    cluster = run(wait, a=[NO_DIRECTORY] * 9, b=[FOREIGN] * 9)
    assert (cluster.started, cluster.now) == (["b"], 0)
