"""Job commands whose queue or task is on another node, which may be out of reach."""

import os
import weakref
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
from shoal.agent.cli.commands.jobs import control
from shoal.agent.errors import BadArgument, NoMatch, TryAgain, Unreachable, UsageError
from shoal.agent.jobs.detached.runner_messages import PrepareCopy
from shoal.agent.jobs.queue import extending, server
from shoal.agent.jobs.queue.batch import BatchJob, JobId
from shoal.agent.jobs.queue.client import QueueFinder
from shoal.agent.jobs.queue.client_messages import SetTimeLimit
from shoal.agent.jobs.queue.dispatch import Dispatcher
from shoal.agent.jobs.queue.multi_node import connections, home_queue
from shoal.agent.jobs.queue.multi_node.home_queue import SharedHomeQueue
from shoal.agent.jobs.queue.multi_node.home_stores import read_store_location
from shoal.agent.jobs.queue.remote_process import RemoteProcess
from shoal.agent.jobs.system import state_dirs


def test_admin_cancel_fails_instead_of_hitting_another_users_job_when_ssh_fails(queue, monkeypatch):
    def refuse(_self):
        raise Unreachable("ssh ended with 255")

    queue.submit()
    monkeypatch.setattr(SharedHomeQueue, "_connect_to_process", refuse)
    monkeypatch.setattr(control, "is_admin_naming_other_users_job", lambda *_: True)
    monkeypatch.setattr(control, "cancel_job_of_other_user", lambda _agent, target, _user: f"another user's {target}")
    queues = SimpleNamespace(
        queue_of_job=lambda _: SharedHomeQueue("", "here", read_store_location(queue.directory), "alpha")
    )
    with pytest.raises(Unreachable):
        control._cancel_job_or_claim(None, queues, "1@alpha", None)
    assert control._cancel_job_or_claim(None, queues, "2@alpha", None) == "another user's 2@alpha"


def test_extend_raises_try_again_for_a_task_whose_node_is_not_in_the_cluster(spec):
    def call(_name, args):
        raise NoMatch(f"there is no claim {args['claim_id']!r}")

    def ask(request):
        asked.append(request)
        if isinstance(request, SetTimeLimit):
            return {
                "spec": spec.replace(terms=spec.terms.replace(time_s=60)).to_map(),
                "waiting": 0,
                "claims": {"1": "c"},
            }
        return {"counts": {"unknown": 1}, "shown": {"id": "1", "reason": "alpha is not in the cluster"}}

    asked, agent = [], SimpleNamespace(version=lambda: "0.4.0", call=call)
    with pytest.raises(TryAgain, match="alpha is not in the cluster"):
        extending.extend_job(agent, SimpleNamespace(call=ask), JobId(job=1), 60)
    assert [each.time_s for each in asked if isinstance(each, SetTimeLimit)] == [None]


@pytest.mark.parametrize(
    ("old_node", "kept_s", "hint"),
    [
        (None, 0, "nothing was extended; you can extend single tasks, such as 1_1"),
        ("a", 30, "only these tasks have got the time: 1_1"),
    ],
)
def test_a_job_keeps_its_time_limits_if_a_node_cannot_store_the_extension(spec, old_node, kept_s, hint):
    def call(_name, args):
        if args.get("check"):
            return
        if args["claim_id"] == "full":
            raise TryAgain("No space left on device")
        if "undo" in args and args["claim_id"] == old_node:
            raise BadArgument("argument undo: there is no such argument")
        added[args["claim_id"]] += -args["by_s"] if args.get("undo") else args["by_s"]

    def ask(request):
        limits.append(request.time_s)
        claims = {"1_1": "a", "1_2": "b", "1_3": "full", "1_4": "c"}
        return {"spec": spec.replace(terms=spec.terms.replace(time_s=60)).to_map(), "waiting": 0, "claims": claims}

    limits, added = [], {"a": 0, "b": 0, "c": 0}
    with pytest.raises(TryAgain, match="No space") as refusal:
        extending.extend_job(SimpleNamespace(call=call), SimpleNamespace(call=ask), JobId(job=1), 30)
    assert (limits, added) == ([None, 90, 60], {"a": kept_s, "b": 0, "c": 0})
    assert refusal.value.hint == hint


@pytest.mark.parametrize("here", ["new-id", "beta"])
def test_running_job_finds_its_queue_after_the_queues_node_got_a_new_id(queue, here, monkeypatch):
    queue.submit()
    claim = {
        "claim_id": queue.pending_requests()["1"].args["claim_id"],
        "job": "1",
        "holder": "new-id",
        "holder_name": "alpha",
    }
    answers = {"claims": {"claims": [claim]}, "show": {"node": {"node_id": "new-id", "name": "alpha"}}}
    agent = SimpleNamespace(socket_path="s", hello=lambda: {"node_id": here}, call=lambda name, _args: answers[name])
    queues, earlier = QueueFinder(agent), SharedHomeQueue("s", here, read_store_location(queue.directory), "alpha")
    queues.home_queues, queues.user_job_claims = [earlier], [claim]
    monkeypatch.setenv("SHOAL_JOB", "1")
    monkeypatch.setenv("SHOAL_CLAIM", claim["claim_id"])
    assert queues.claims_of_queues_outside_shared_home() == {}
    assert queues.queue_of_job(JobId(job=1)) is earlier


def test_queues_of_a_node_name_are_listed_with_the_current_node_id_first(tmp_path):
    shown = {"node": {"node_id": "new-id", "name": "alpha"}}
    queues = QueueFinder(SimpleNamespace(socket_path="s", hello=lambda: {"node_id": "here"}, call=lambda *_: shown))
    names = {"old-id": "alpha", "new-id": "alpha", "other-id": "beta"}
    queues.home_queues = [
        SharedHomeQueue("s", "here", read_store_location(str(tmp_path / key)), name) for key, name in names.items()
    ]
    assert [queue.store.directory_name for queue in queues.all_queues_of_node("alpha")] == ["new-id", "old-id"]


def test_job_id_lookup_raises_a_usage_error_inside_a_job_whose_claim_has_ended(queue, monkeypatch):
    queue.submit()
    agent = SimpleNamespace(socket_path="s", hello=lambda: {"node_id": "here"}, call=lambda *_: {"claims": []})
    monkeypatch.setattr(state_dirs, "node_directory", lambda _: queue.directory)
    monkeypatch.setenv("SHOAL_JOB", "1")
    queues = QueueFinder(agent)
    queues.home_queues = []
    monkeypatch.setenv("SHOAL_CLAIM", "0123456789abcdef")
    with pytest.raises(UsageError, match="its claim has ended"):
        queues.queue_of_job(JobId(job=1))
    monkeypatch.setenv("SHOAL_CLAIM", queue.pending_requests()["1"].args["claim_id"])
    assert queues.queue_of_job(JobId(job=1)) is queues.local_queue


def test_call_to_an_unresponsive_remote_queue_times_out_as_unreachable(monkeypatch):
    def log_in(self, *_how):
        self.write_fd, self.messages = os.open(os.devnull, os.O_WRONLY), iter(answers.get, None)

    answers = SimpleQueue()
    monkeypatch.setattr(RemoteProcess, "connect", log_in)
    monkeypatch.setattr(RemoteProcess, "kill", lambda _: answers.put(None))
    monkeypatch.setattr(connections, "_REMOTE_TIMEOUT_SECONDS", 0.01)
    agent = SimpleNamespace(call=lambda *_: {"node": {"name": "alpha", "node_id": "a"}})
    with pytest.raises(Unreachable, match="lost the connection to alpha"):
        connections.RemoteQueue(agent, "alpha").call(SetTimeLimit(target=JobId(job=1)))


def test_job_id_suffix_is_the_node_id_if_two_nodes_share_a_name(tmp_path):
    def call(_name, args):
        raise UsageError(f"2 nodes match {args['node']!r}")

    queues = QueueFinder(SimpleNamespace(socket_path="s", hello=lambda: {"node_id": "here"}, call=call))
    queue = SharedHomeQueue("s", "here", read_store_location(str(tmp_path / "0123456789abcdef")), "ubuntu")
    assert queues.node_suffix_for_job_id(queue, 1) == "@01234567"


def test_queue_that_moved_to_another_host_uses_the_tmpdir_of_the_new_host(queue, spec, monkeypatch):
    old = {b"TMPDIR": b"/old", b"DISPLAY": b":0", b"SSH_AUTH_SOCK": b"/old/keys", b"SEED": b"1"}
    queue.store.add_job(BatchJob(spec=spec.replace(variables=old)), [0], "token", queue.now)
    login = {b"TMPDIR": b"/new", b"SEED": b"2", b"OF_THE_SHELL": b"x"}
    queue.dispatcher = Dispatcher(
        queue.store, queue.links, queue._create_fake_waiter, lambda: queue.now, login_variables=login
    )
    queue.dispatcher.reconcile_requests()
    queue.prepare("here")
    assert queue.links.last(PrepareCopy).variables == {b"TMPDIR": b"/new", b"SEED": b"1"}
    monkeypatch.setenv("TMPDIR", "/new")
    for_ssh = server._initial_ssh_environment(queue.store, is_taken_over=True).variables
    assert (for_ssh[b"TMPDIR"], for_ssh[b"SEED"]) == (b"/new", b"1")


def test_listing_rereads_the_job_database_when_the_remote_queue_is_unreachable(queue, monkeypatch):
    def refuse(_self):
        raise Unreachable("ssh ended with 255")

    monkeypatch.setattr(SharedHomeQueue, "_connect_to_process", refuse)
    queue.submit()
    other = SharedHomeQueue("", "here", read_store_location(queue.directory), "alpha")
    assert not other.has_job(2)
    stale = other.snapshot
    queue.submit()
    assert [task["id"] for task in other.list_tasks(None)] == ["1@alpha", "2@alpha"]
    assert other.has_job(2)
    assert other.snapshot is not stale


def test_oldest_job_database_is_closed_when_too_many_are_open(queue, monkeypatch):
    monkeypatch.setattr(home_queue, "_MAX_OPEN_STORES", 1)
    monkeypatch.setattr(home_queue, "_queues_with_open_store", [])
    queue.submit()
    first, second = (SharedHomeQueue("", "here", read_store_location(queue.directory), "alpha") for _ in range(2))
    opened = weakref.ref(first.snapshot)
    assert second.has_job(1)
    assert opened() is None
    assert first.has_job(1)
