"""When a queue logs in again. No login is made: the tests end each one themselves."""

from types import SimpleNamespace

import pytest
from shoal.agent.jobs import submitting
from shoal.agent.jobs.queue import runner_links
from shoal.agent.jobs.queue.client_messages import OpenLinks
from shoal.agent.jobs.queue.request_handler import PendingRequest, QueueRequestHandler
from shoal.agent.jobs.system.ssh import SshEnvironment
from shoal.capabilities.record.release_features import FEATURES

DENIED = "Permission denied (publickey)."


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(runner_links, "time", clock)
    monkeypatch.setattr(runner_links, "start_daemon_thread", lambda _work: None)
    return clock


def logins(made, clock, reason, seconds, **how):
    """Returns the times of the logins at a node that is wanted each second, and that fails each for this reason."""
    times = []
    for _ in range(seconds):
        made.ensure_link("a", "alpha", **how)
        if made.is_logging_in():
            times.append(clock.now)
            made.handle_session_message(made._nodes["a"].opening, runner_links.LinkEnded(reason=reason))
        clock.now += 1
    return times


@pytest.fixture
def fresh(clock):
    return runner_links.RunnerLinks(None, "", "", SshEnvironment(variables={}, directory=b"/"))


@pytest.fixture
def denied(fresh, clock):
    """Links whose key a node has refused so often that the next login is minutes away."""
    logins(fresh, clock, DENIED, 400)
    return fresh


@pytest.mark.parametrize(
    "reason",
    [
        DENIED,
        "Received disconnect from 10.0.0.2 port 22:2: Too many authentication failures",
        "Host key verification failed.",
        "Connection closed by 10.0.0.2 port 22",
    ],
)
def test_refused_ssh_login_is_retried_with_backoff_up_to_ten_minutes(fresh, clock, reason):
    assert logins(fresh, clock, reason, 1600) == [0, 5, 45, 345, 945, 1545]


def test_ssh_login_to_a_down_node_backs_off_to_at_most_15_seconds(fresh, clock):
    assert logins(fresh, clock, "ssh: connect to host alpha port 22: Connection refused", 50) == [
        0,
        1,
        3,
        7,
        15,
        30,
        45,
    ]


def test_user_commands_retry_a_refused_ssh_login_at_most_every_two_minutes(denied, clock):
    assert logins(denied, clock, DENIED, 200, max_backoff_s=0.0) == [400, 520]


def test_new_ssh_agent_socket_ends_the_backoff_after_a_refused_key(denied, tmp_path):
    def logs_in_after(variables):
        denied.adopt_ssh_environment(SshEnvironment(variables=variables, directory=b"/"))
        denied.tick(None)
        return denied.is_logging_in()

    keys = {runner_links.SSH_AGENT_VARIABLE: bytes(tmp_path / "agent")}
    assert not logs_in_after({})
    assert not logs_in_after(keys)
    (tmp_path / "agent").touch()
    assert logs_in_after(keys)
    denied.handle_session_message(
        denied._nodes["a"].opening, runner_links.LinkEnded(reason="Permission denied (publickey).")
    )
    assert not logs_in_after(keys)


@pytest.mark.parametrize(
    ("problem", "blames_ssh"),
    [
        (f"cannot start shoal on alpha: {DENIED}", True),
        ("alpha is dead", False),
        ("alpha is not in the cluster", False),
    ],
)
def test_ssh_setup_hint_is_given_for_a_denied_login_but_not_for_a_down_node(monkeypatch, problem, blames_ssh):
    monkeypatch.setattr(submitting, "_candidate_nodes", lambda *_: {"a": "alpha"})
    queue = SimpleNamespace(warnings=list, call=lambda _: {"open": 0, "problems": [problem], "warnings": []})
    told = submitting.open_runner_links(None, queue, {})
    assert problem in told
    assert ("without a prompt" in told[-1]) == blames_ssh


class OldRunner:
    """A node with an open link to a runner of 0.4.0, whose agent now has 0.5.0."""

    def __init__(self, warning="", agent_at_login="0.4.0"):
        self._sent, inbox = [], SimpleNamespace(post=lambda *_: None)
        self.links = runner_links.RunnerLinks(inbox, "", "", SshEnvironment(variables={}, directory=b"/"))
        self.links.ensure_link("a", "alpha")
        self.links._nodes["a"].opening.runner.agent_release = agent_at_login
        self.end_login(runner_links.RunnerOpened(warning=warning))

    def end_login(self, message):
        session = self.links._nodes["a"].opening
        session.writer = SimpleNamespace(send=self._sent.append)
        self.links.handle_session_message(session, message)

    def gets(self, *features):
        self._sent.clear()
        order = runner_links.PrepareCopy(key="k", launch=None, terms=None, variables={}, is_local=False, log=b"")
        self.links.send("a", order.replace(features=features, agent_release="0.5.0"))
        return bool(self._sent)


def test_jobs_wait_for_the_new_runner_of_an_upgraded_node(clock):
    node = OldRunner()
    assert [node.gets(), node.gets()] == [False, False]
    node.end_login(runner_links.RunnerOpened(release="0.5.0"))
    assert (node.gets("serving"), node.links.is_logging_in()) == (True, False)


@pytest.mark.parametrize("outcome", [runner_links.LinkEnded(reason=DENIED), runner_links.RunnerOpened(release="0.4.0")])
def test_old_job_runner_keeps_getting_compatible_jobs_when_its_upgrade_fails(clock, outcome, monkeypatch):
    monkeypatch.setitem(FEATURES, "serving", ("0.5.0", "--port"))
    node = OldRunner()
    node.gets()
    node.end_login(outcome)
    assert (node.gets(), node.links.is_logging_in(), node.gets("serving")) == (True, False, False)


@pytest.mark.parametrize("agent", ["0.5.0", "0.6.0"])  # an agent may ask for a runner that is older than itself
def test_queue_does_not_log_in_again_for_a_job_runner_that_was_already_outdated_at_login(clock, agent):
    node = OldRunner(agent_at_login=agent)
    assert (node.gets(), node.links.is_logging_in()) == (True, False)


def test_queue_keeps_an_old_job_runner_if_logging_out_would_kill_its_jobs(clock):
    node = OldRunner(warning="systemd ends your processes at logout")
    assert (node.gets(), node.links.is_logging_in()) == (True, False)


def test_queue_retries_the_login_before_reporting_that_a_node_is_absent(fresh):
    absent = runner_links.LinkEnded(reason="alpha is not in the cluster", is_unknown=True)
    fresh.ensure_link("a", "alpha")
    fresh.handle_session_message(fresh._nodes["a"].opening, absent)
    answers, call = (
        QueueRequestHandler(None, None, fresh, None, None),
        PendingRequest(OpenLinks(nodes={"a": "alpha"}), None),
    )
    assert answers.try_answer(call) is None
    call.received_at -= 60  # the login is slow
    assert answers.try_answer(call)["problems"] == []
    fresh.handle_session_message(fresh._nodes["a"].opening, absent)
    assert answers.try_answer(call)["problems"] == [absent.reason]


@pytest.mark.parametrize("insists", [False, True])
def test_forced_link_request_starts_a_new_ssh_login_instead_of_returning_the_cached_failure(denied, clock, insists):
    logins(denied, clock, DENIED, 1, max_backoff_s=0.0)  # the earlier supervisor has used up the one try of commands
    answers = QueueRequestHandler(None, None, denied, None, None)
    call = PendingRequest(OpenLinks(nodes={"a": "alpha"}, insists=insists), None)
    answer = answers.try_answer(call)
    assert (answer and answer["problems"], denied.is_logging_in()) == ((None, True) if insists else ([DENIED], False))
