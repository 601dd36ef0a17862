"""What may pass by itself must not end jobs: a file server's fault, or another job's want of memory."""

import errno
import os
import sys
from types import SimpleNamespace

import pytest
from shoal.agent.errors import Refused, TryAgain
from shoal.agent.jobs.detached import logout, systemd_tools
from shoal.agent.jobs.keeper import run_environment
from shoal.agent.jobs.model.spec import JobTerms


@pytest.mark.parametrize("call", ["chdir", "stat"])
@pytest.mark.parametrize(
    ("number", "expected"), [(errno.ESTALE, TryAgain), (errno.EIO, TryAgain), (errno.ENOENT, Refused)]
)
def test_file_server_error_is_retryable_but_a_missing_directory_is_refused(
    spec, grant, monkeypatch, call, number, expected
):
    def fail(*_path, **_how):
        raise OSError(number, os.strerror(number))

    launch = spec.build_launch(grant("a")["claims"], 0, "")
    with monkeypatch.context() as patch:
        patch.setattr(os, "chdir", lambda _path: None)
        patch.setattr(os, call, fail)
        with pytest.raises((TryAgain, Refused)) as raised:
            run_environment.enter_job_environment(launch, JobTerms(venv=b"/venv", needs_venv=True))
    assert raised.type is expected


@pytest.mark.parametrize("has_policy", [True, False])
def test_systemd_scope_sets_oom_policy_only_where_systemd_supports_it(monkeypatch, has_policy):
    made = []

    def systemd(*words):
        if "OOMPolicy" in " ".join(words) and not has_policy:
            return None
        made.append(" ".join(words))
        return b""

    for module in (logout, systemd_tools):
        monkeypatch.setattr(module, "command_output", systemd)
    assert " ".join((*systemd_tools.command_prefix_for_new_systemd_scope(), "true")) == made[0]
    assert logout._move_to_new_systemd_scope([1])
    assert ["OOMPolicy" in line for line in made] == [has_policy] * 2


@pytest.mark.skipif(sys.platform != "linux", reason="only there")
@pytest.mark.parametrize(("host", "expected"), [("127.0.0.1", b"lo"), ("192.0.2.9", b""), ("2001:db8::9", b"")])
def test_network_interface_is_found_for_a_local_ip_address_only(host, expected):
    assert run_environment._interface_with_address(host) == expected


def test_move_out_of_the_login_session_is_retried_until_all_processes_have_moved(monkeypatch):
    cgroups, moves = dict.fromkeys((os.getpid(), 1), b"0::/user.slice/session-3.scope"), []

    def move_only_the_first(pids):
        moves.append(pids)
        cgroups[pids[0]] = b"0::/user@1000.service/app.slice/shoal-0123456789abcdef.scope"

    monkeypatch.setattr(logout, "is_linger_enabled", lambda: True)
    monkeypatch.setattr(logout, "_move_to_new_systemd_scope", move_only_the_first)
    monkeypatch.setattr(logout.processes, "own_descendants", lambda: {1: SimpleNamespace(is_zombie=False)})
    monkeypatch.setattr(logout.processes, "read_proc_file", lambda pid, _name: cgroups[pid])
    escape = logout.LoginSessionDetacher(logout._ADVICE)
    assert [escape.try_leave_session() for _ in range(4)] == [False, False, True, False]
    assert moves == [[os.getpid(), 1], [1]]


@pytest.mark.parametrize(("unit", "has_own_scope"), [("tmux-spawn-0d1f.scope", True), ("shoal-queue.service", False)])
def test_queue_started_in_tmux_gets_its_own_scope_with_oom_policy_continue(monkeypatch, unit, has_own_scope):
    monkeypatch.setattr(logout.processes, "read_proc_file", lambda *_: f"0::/user@1000.service/{unit}".encode())
    monkeypatch.setattr(logout, "is_linger_enabled", lambda: False)
    monkeypatch.setattr(systemd_tools, "command_output", lambda *_: b"")
    prefix, warning = logout.command_prefix_to_survive_logout()
    assert ("--property=OOMPolicy=continue" in prefix) == has_own_scope
    assert "enable-linger" in warning


@pytest.mark.parametrize(
    ("platform", "soft", "passed_on"),
    [("darwin", 256, set()), ("darwin", 4096, {"RLIMIT_NOFILE"}), ("linux", 256, {"RLIMIT_NOFILE", "RLIMIT_NPROC"})],
)
def test_default_macos_rlimits_are_not_passed_on_to_a_job(monkeypatch, platform, soft, passed_on):
    monkeypatch.setattr(run_environment, "sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr(run_environment.resource, "getrlimit", lambda _: (soft, soft))
    assert (
        run_environment.capture_caller_terms(b"true", b"/", {}).limits.keys() & {"RLIMIT_NOFILE", "RLIMIT_NPROC"}
        == passed_on
    )
