"""What the user of `--install` and `--uninstall` sees. `tests/system/debian/test_unit.py` has the real systemd."""

import os
import resource
import shutil
import signal
import subprocess
import sys
import time
from argparse import Namespace
from types import SimpleNamespace

import pytest
from shoal.agent import __version__
from shoal.agent.cli.installing import installer, progress, unit
from shoal.agent.cli.installing.installed_command import CommandRevision

UNIT = "shoal-publish-docs"
UNIT_FILES = [f".config/systemd/user/default.target.wants/{UNIT}.service", f".config/systemd/user/{UNIT}.service"]
STARTED = f"shoal: started {UNIT}; Ctrl-C leaves it running\n"
INSTALLED = f"shoal: {UNIT} is installed; its log: journalctl --user -u {UNIT}\n"
REMOVED = f"shoal: {UNIT} is stopped and removed\n"


def own_files(machine_id):
    return [f".local/state/shoal/installed/{machine_id}/{UNIT}/{name}" for name in ("lines.json", "start")]


def test_install_shows_the_output_of_the_unit_until_it_is_ready(machine):
    assert (machine.publish(9000), machine.printed) == ((0, STARTED + INSTALLED), "tries 9000\n")
    assert machine.calls == [f"enable {UNIT}.service", f"restart --no-block {UNIT}.service"]
    assert (machine.stored(), machine.journal("\n")) == ([(9000, False)], "tries 9000\n")
    assert machine.files() == UNIT_FILES + own_files("alpha")
    assert [(machine.home / path).stat().st_mode & 0o777 for path in machine.files()] == [0o644, 0o644, 0o600, 0o600]
    assert [path.name for path in machine.root.glob("run/user/*/*")] == [f"{UNIT}.version"]


def test_unit_file_always_restarts_and_kills_only_the_main_process(machine):
    machine.publish(9000)
    text = machine.unit_file()
    service = text["Service"]
    assert (service["KillMode"], service["OOMPolicy"]) == ("process", "continue")
    assert (service["Restart"], text["Unit"]["StartLimitIntervalSec"]) == ("always", "0")
    assert text["Install"]["WantedBy"] == "default.target"
    paths = f"{text['Unit']['ConditionPathExists']} {service['ExecStart']}"
    paths = paths.replace("%h/", "").replace("%m", "alpha").replace("%N", UNIT)
    assert paths == " /bin/sh ".join(own_files("alpha"))


def test_only_proxy_units_enable_the_systemd_file_descriptor_store(machine):
    for command in ("proxy", "supervise"):
        unit.UserUnit.for_command(command, "chat").enable()
    proxy, supervisor = (machine.unit_file(f"shoal-{name}-chat")["Service"] for name in ("proxy", "supervise"))
    assert {key: proxy[key] for key in {*proxy} - {*supervisor}} == {
        "filedescriptorstoremax": "1",
        "notifyaccess": "main",
    }


@pytest.mark.parametrize("flags", [[], ["-E"]])
def test_unit_start_script_uses_the_interpreter_flags_and_library_path_of_the_installer(machine, monkeypatch, flags):
    (python := machine.root / "python of ann").write_text('#!/bin/sh\nprintf "%s|" "$LD_LIBRARY_PATH" "$TOKEN" "$@"')
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr(unit, "sys", SimpleNamespace(flags=SimpleNamespace(ignore_environment=len(flags))))
    monkeypatch.setenv("LD_LIBRARY_PATH", "/it's $HOME")
    monkeypatch.setenv("TOKEN", "secret")
    machine.publish(9000)
    words = subprocess.check_output(["/bin/sh", machine.folder() / "start"], env={}, text=True).split("|")
    assert words == [
        "/it's $HOME",
        "",
        *flags,
        "-P",
        "-m",
        "shoal.agent.cli",
        "--run-installed",
        str(machine.folder()),
        "",
    ]


def test_installed_command_inherits_the_directory_environment_umask_and_limits_of_the_shell(machine, monkeypatch):
    def server(_port):
        variables = map(os.getenv, ("WORD", "XDG_SESSION_ID", "ONLY_OF_SYSTEMD"))
        print(os.getcwd(), *variables, oct(os.umask(0)), time.timezone, resource.getrlimit(resource.RLIMIT_NOFILE)[0])  # noqa: PTH109

    for name, value in {"WORD": "typed", "XDG_SESSION_ID": "of the login", "TZ": "EET-2"}.items():
        monkeypatch.setenv(name, value)
    machine.server, limits, umask = server, resource.getrlimit(resource.RLIMIT_NOFILE), os.umask(0o027)
    resource.setrlimit(resource.RLIMIT_NOFILE, (222, limits[1]))
    try:
        machine.publish(9000, "--socket own.sock")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        os.umask(umask)
    (machine.state / "journal").unlink()
    machine.start_unit()
    assert machine.journal("\n") == f"{machine.root} typed of systemd None 0o27 -7200 222\n"


def test_reinstall_reports_the_options_that_the_new_command_drops(machine):
    machine.publish(9000, "--health /up")
    code, said = machine.publish(9001)
    assert (code, f"drops --health from {UNIT}" in said) == (0, True)


@pytest.mark.parametrize(
    ("earlier", "later", "dropped"),
    [
        ("proxy a b --resend --api-key-file=key --wait 1", "proxy a --wait=2", "--api-key-file --resend"),
        ("proxy a -ojson", "proxy --output json a", ""),
        ("supervise a --restart --port 1 -- serve --model m", "supervise a -- serve --port 1", "--port"),
        ("supervise --gpus 1 a serve --model m", "supervise a --install serve --gpus 1", "--gpus"),
    ],
)
def test_only_persistent_shoal_options_are_reported_as_dropped(earlier, later, dropped):
    assert installer.dropped_options(earlier.split()[0], earlier.split(), later.split()) == dropped.split()


@pytest.mark.parametrize("path", ["key", "/etc/key"])
def test_relative_key_file_path_makes_the_unit_keep_the_working_directory(machine, monkeypatch, path):
    monkeypatch.chdir(machine.root)
    options = Namespace(socket=None, api_key_file=path, words=["publish", "docs", "--port", "9000"])
    installer.install("proxy", ["chat"], options)
    directory = installer.systemd_unit_for_command("proxy", ["chat"]).read_commands().current.directory
    assert directory == (str(machine.root) if path == "key" else "/")


def test_deleted_working_directory_fails_only_the_commands_that_need_it(machine, monkeypatch):
    (typed_in := machine.root / "typed in").mkdir()
    monkeypatch.chdir(typed_in)
    options = Namespace(socket=None, words=["publish", "docs", "--port", "9000"])
    installer.install("supervise", ["web"], options, CommandRevision(number=1, digest="d", count=1))
    machine.publish(9001)
    monkeypatch.chdir(machine.root)
    typed_in.rmdir()
    machine.start_unit("shoal-supervise-web")
    assert machine.unit_exit_code() == 5
    assert f"cannot enter {typed_in}, where the command was installed: No such file" in machine.journal()
    (machine.state / "journal").unlink()
    machine.start_unit()
    assert machine.journal("\n") == "tries 9001\n"


def test_failed_reinstall_rolls_back_and_a_successful_reinstall_replaces_the_command(machine):
    machine.publish(9000)
    code, told = machine.publish(1)
    rollback = f"rolling back to the previous command: {UNIT} returns to its earlier line"
    assert (code, told) == (5, f"{STARTED}shoal: no such server\nshoal: {rollback}\n")
    assert (machine.unit_exit_code(), machine.stored()) == (5, [(9000, False)])
    machine.start_unit()
    machine.journal("earlier line\ntries 9000\n")
    assert (machine.publish(9001)[0], machine.stored()) == (0, [(9001, False)])


def test_failed_first_install_leaves_no_files_behind(machine):
    code, told = machine.publish(1)
    assert (code, told.endswith(f"{UNIT} is uninstalled, because it never became ready\n")) == (5, True)
    assert (machine.calls[-1], machine.files()) == (f"stop --no-block {UNIT}.service", [])
    assert machine.unit_exit_code() == 0, "systemd would list it as failed"


def test_command_that_was_ready_once_stays_installed_after_later_failures(machine):
    machine.publish(9000)
    machine.server = lambda _port: open("/no/such")  # noqa: PTH123, SIM115
    machine.start_unit()
    assert (machine.unit_exit_code(), machine.stored()) == (1, [(9000, False)])
    assert machine.publish(9001)[0] == 1
    assert (machine.unit_exit_code(), machine.stored()) == (1, [(9000, False)])


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_unit_killed_by_a_signal_before_it_is_ready_is_reported_but_not_rolled_back(machine, number):
    machine.server = lambda _port: signal.raise_signal(number)
    code, told = machine.publish(9000)
    assert (code, machine.stored()) == (1, [(9000, True)])
    assert f"{UNIT} stopped or restarted before it was ready" in told


@pytest.mark.parametrize("state", ["dead", "failed", "auto-restart"])
def test_a_unit_that_cannot_start_does_not_hang_the_install(machine, monkeypatch, state):
    monkeypatch.setattr(progress, "_SECONDS", 0.01)
    machine.start_unit = lambda _name: machine.set(SubState=state)
    code, told = machine.publish(9000)
    assert (code, f"hint: systemctl --user status {UNIT} shows" in told) == (1, True)


@pytest.mark.parametrize(("job", "state"), [("7", "dead"), ("", "running")])
def test_install_keeps_waiting_while_the_unit_is_still_starting(machine, monkeypatch, job, state):
    start, has_ended, looks = machine.start_unit, unit.UserUnit.has_ended, []

    def look(self):
        looks.append(has_ended(self))
        if len(looks) == 3:
            start()
        return looks[-1]

    monkeypatch.setattr(progress, "_SECONDS", 0.05)
    monkeypatch.setattr(unit.UserUnit, "has_ended", look)
    machine.start_unit = lambda _name: machine.set(Job=job, SubState=state)
    assert machine.publish(9000)[0] == 0


def test_unit_keeps_starting_after_ctrl_c_interrupts_the_install(machine, children):
    def server(_port):
        print("loads")
        children.wait_for((machine.state / "go").exists)
        print("nobody listens")

    machine.server, start = server, machine.start_unit
    machine.start_unit = lambda name: (start(name), machine.journal("loads"), signal.raise_signal(signal.SIGINT))
    assert machine.publish(9000) == (
        130,
        f"shoal: {UNIT} keeps running; to follow its log: journalctl --user -fu {UNIT}\n",
    )
    assert machine.stored() == [(9000, True)]
    machine.set(go="")
    children.wait_for(lambda: machine.stored() == [(9000, False)])


@pytest.mark.parametrize(
    ("seconds", "state", "port", "restarts"),
    [(10.5, "running", 9000, 0), (10, "running", 9000, 1), (60, "auto-restart", 9000, 1), (60, "running", 9001, 1)],
)
def test_reinstalling_an_unchanged_stable_command_does_not_restart_the_unit(machine, seconds, state, port, restarts):
    machine.publish(9000)
    machine.clock.now += seconds
    machine.set(SubState=state, calls="")
    code, told = machine.publish(port)
    assert (code, len(machine.calls) - 1, "already runs this command" in told) == (0, restarts, not restarts)


def test_full_disk_does_not_stop_an_installed_command_that_is_ready(machine):
    def server(_port):
        os.fsync = lambda _: open("/no/space")  # noqa: PTH123, SIM115

    machine.server = server
    code, told = machine.publish(9000)
    assert (code, "warning: cannot record that this command works" in told) == (0, True)
    assert (machine.stored(), machine.files()) == ([(9000, True)], UNIT_FILES + own_files("alpha"))


def test_corrupt_command_file_neither_stops_a_ready_unit_nor_prevents_uninstall(machine):
    machine.server = lambda _port: (machine.folder() / "lines.json").write_text("{")
    code, told = machine.publish(9000)
    assert (code, "is damaged" in told) == (0, True)
    assert (machine.shoal("publish docs --uninstall"), machine.files()) == ((0, REMOVED), [])


def test_command_file_written_by_a_later_release_is_not_modified(machine):
    machine.folder().mkdir(parents=True)
    (machine.folder() / "lines.json").write_text('{"format": 2}')
    assert "from a later release" in machine.publish(9000)[1]
    assert (machine.calls, machine.files()) == ([], own_files("alpha")[:1])


def test_unit_without_an_installed_command_logs_an_error_and_exits_with_3(machine):
    machine.start_unit()
    assert (machine.unit_exit_code(), "no service is installed in" in machine.journal()) == (3, True)


@pytest.mark.parametrize(("of_manager", "code"), [({7}, 77), ({7, 4242}, 0), (None, 0)])
def test_nothing_changes_if_the_users_systemd_lacks_the_group_of_the_socket(machine, monkeypatch, of_manager, code):
    ann = SimpleNamespace(**vars(os))
    ann.getuid, ann.getgroups = lambda: 1000, lambda: [7, 4242]
    ann.stat = lambda _: SimpleNamespace(st_uid=99, st_gid=4242, st_mode=0o660)
    monkeypatch.setattr(installer, "os", ann)
    monkeypatch.setattr(installer, "manager_groups", lambda: of_manager)
    machine.set(linger=None)
    exit_code, told = machine.publish(9000)
    assert (exit_code, "`sudo systemctl restart user@1000`" in told) == (code, code == 77)
    assert (bool(machine.files()), bool(machine.calls), (machine.state / "linger").exists()) == (not code,) * 3


def test_running_unit_reports_its_shoal_version(machine):
    machine.publish(9000)
    (docs,) = unit.UserUnit.all_installed()
    assert docs.running_version() == __version__
    next(machine.root.glob("run/user/*/*.version")).unlink()
    assert docs.running_version() == ""
    machine.set(SubState="dead")
    assert docs.running_version() is None


def test_groups_that_the_unit_lacks_are_reported_only_at_install(machine, monkeypatch):
    typed_in = os.getpid()
    monkeypatch.setattr(os, "getgroups", lambda: [7, 4242] if os.getpid() == typed_in else [7])
    told = machine.publish(9000)[1]
    assert ("lacks some of your groups" in told, f"sudo systemctl restart user@{os.getuid()}" in told) == (True, True)
    (machine.state / "journal").unlink()
    machine.start_unit()
    assert machine.journal("9000\n") == "tries 9000\n"
    monkeypatch.setattr(os, "getgroups", lambda: [7])
    assert machine.publish(9001)[1] == STARTED + INSTALLED


def test_install_warns_if_the_agent_is_not_the_system_service(machine):
    assert "this agent is not the system service" in machine.publish(9000, "--socket own.sock")[1]


def test_install_waits_15_s_for_the_agent_but_the_unit_waits_indefinitely(machine):
    machine.publish(9000)
    machine.agent_socket, began = None, machine.clock.now
    code, told = machine.publish(9001)
    assert (code, machine.clock.now - began, machine.stored()) == (69, 15, [(9000, False)])
    assert told.count("waiting for the agent: no agent here") == 1
    machine.clock.at[began + 600] = lambda: setattr(machine, "agent_socket", "")
    machine.start_unit()
    machine.journal("no agent here\ntries 9000\n")


@pytest.mark.parametrize("line", ["publish docs --port 9000 --install", "publish docs --uninstall"])
def test_install_and_uninstall_fail_without_changes_if_systemd_is_not_running(machine, line):
    shutil.rmtree(machine.root / "run/systemd")
    code, told = machine.shoal(line)
    assert (code, "does not run systemd" in told, machine.files()) == (5, True, [])


def test_service_name_with_path_traversal_is_rejected(machine):
    code, told = machine.shoal("publish ../docs --uninstall")
    assert (code, "argument NAME" in told) == (2, True)


def test_unit_is_named_after_the_first_of_several_services(machine):
    assert "not installed shoal-proxy-chat on" in machine.shoal("proxy chat embed --uninstall")[1]


def test_install_enables_lingering_for_the_user(machine):
    machine.set(linger=None, manager=None)
    assert machine.publish(9000) == (0, STARTED + INSTALLED)
    assert (machine.state / "linger").exists()


@pytest.mark.parametrize("lack", ["permission", "loginctl"])
def test_install_prints_the_sudo_command_if_it_cannot_enable_lingering(machine, monkeypatch, lack):
    machine.set(linger=None, **{"no-polkit": ""})
    if lack == "loginctl":
        monkeypatch.setattr(
            installer, "subprocess", SimpleNamespace(run=lambda *_, **__: subprocess.call(["/no/such"]))
        )
    advice = "run: sudo loginctl enable-linger ann\n"
    warning = f"warning: the unit runs only while you are logged in; to keep it running, {advice}"
    code, told = machine.publish(9000)
    assert (code, told.removeprefix("shoal: ")) == (0, warning + STARTED + INSTALLED)
    machine.set(manager=None)
    code, told = machine.publish(9001)
    assert (code, told.endswith(advice), machine.clock.now, machine.stored()) == (5, True, 1000, [(9000, False)])


def test_install_fails_if_the_systemd_user_manager_does_not_start_within_10_s(machine):
    machine.set(manager=None)
    code, told = machine.publish(9000)
    assert (code, round(machine.clock.now), machine.files()) == (5, 1010, [])
    assert all(words in told for words in ("nothing is installed", "Failed to connect to bus", "libpam-systemd"))
    machine.clock.at[1012] = lambda: machine.set(manager="")
    assert machine.publish(9000)[0] == 0


@pytest.mark.parametrize(
    ("state", "calls"),
    [
        ({}, ["stop", "daemon-reload"]),
        ({"ActiveState": "inactive"}, ["stop", "daemon-reload"]),
        ({"LoadState": "not-found"}, ["stop", "daemon-reload"]),  # its file was deleted while it runs
        ({"LoadState": "not-found", "ActiveState": "inactive"}, ["daemon-reload"]),
        ({"manager": None}, []),
    ],
)
def test_uninstall_stops_the_unit_and_removes_all_its_files(machine, state, calls):
    machine.publish(9000)
    machine.set(calls="", **state)
    assert (machine.shoal("publish docs --uninstall"), machine.files()) == ((0, REMOVED), [])
    assert [call.removesuffix(f" {UNIT}.service") for call in machine.calls] == calls


def test_an_uninstall_works_after_systemctl_disable(machine):
    machine.publish(9000)
    (machine.home / UNIT_FILES[0]).unlink()
    assert (machine.shoal("publish docs --uninstall"), machine.files()) == ((0, REMOVED), [])


def test_uninstall_keeps_a_unit_file_that_another_machine_with_the_same_home_needs(machine):
    machine.publish(9000)
    machine.become("beta")
    assert machine.shoal("publish docs --uninstall") == (3, f"shoal: you have not installed {UNIT} on this machine\n")
    machine.publish(9001)
    assert machine.shoal("publish docs --uninstall") == (0, REMOVED)
    assert machine.files() == UNIT_FILES + own_files("alpha")
    machine.become("alpha")
    assert machine.stored() == [(9000, False)]
    assert (machine.shoal("publish docs --uninstall"), machine.files()) == ((0, REMOVED), [])


def test_uninstall_of_a_mistyped_name_lists_the_installed_units(machine):
    machine.publish(9000)
    assert machine.shoal("publish dosc --uninstall")[1].endswith(f"hint: installed are {UNIT}\n")
