"""`install` and `uninstall` in Python. `tests/system/queue/test_systemd.py` runs them under a real systemd."""

import inspect
import sys
import time
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from shoal.agent import install, open_proxy, publish, supervise, uninstall
from shoal.agent.cli.commands.jobs import supervise as command
from shoal.agent.cli.commands.jobs.options import build_job_options
from shoal.agent.cli.installing import functions
from shoal.agent.client.hints import WorkerKeywords
from shoal.agent.errors import BadArgument, DeadlinePassed, Refused, ShoalError, UsageError
from shoal.agent.jobs.model.options import parse_job_options
from shoal.agent.supervision.command import command_digest


def test_install_keywords_produce_the_same_job_options_as_supervise_keywords(monkeypatch):
    words = [Path("./serve"), "--count", "-- $HOME\n", "", "--", 7]
    job = {
        "gpus": 1, "cpus": 0.5, "memory": "8GiB", "resources": {"a": 1, "b": 2}, "require": "gpu_nvidia, x='- y'",
        "avoid": ["c", "d"], "health": "/up?a=b", "port": 9000, "model": Path("m.gguf"), "context": 4096,
        "time": timedelta(hours=2), "grace": 0, "drain_time": 0.0, "health_time": "1m", "ttl": 90.5, "log": "-out",
    }  # fmt: skip
    own = {"command": words, "count": 2, "node": ("a", "b"), "restart": True, "update": False, "gpu_memory": None}
    monkeypatch.setattr(command, "_run_supervise_command", lambda typed: typed)
    name, *line = functions.build_shoal_arguments("supervise", ["chat"], "--install", job | own)
    typed = command.supervise.main(name, line)
    assert (typed.count, typed.nodes, typed.install, typed.restart, typed.update) == (2, ["a", "b"], True, True, False)
    direct = parse_job_options(words, publish="chat", **job)
    assert build_job_options(typed) == direct.replace(cpus="0.5", model="m.gguf", context="4096")
    assert command_digest(build_job_options(typed), typed.nodes) == command_digest(direct, own["node"])


@pytest.mark.parametrize(("kind", "function"), [("supervise", supervise), ("proxy", open_proxy), ("publish", publish)])
def test_each_keyword_of_supervise_proxy_and_publish_maps_to_a_cli_flag(kind, function):
    keywords = {name for name, each in inspect.signature(function).parameters.items() if each.kind is each.KEYWORD_ONLY}
    if function is supervise:
        keywords |= WorkerKeywords.__optional_keys__
    for keyword in keywords - {"command", *functions._KEYWORDS_WITHOUT_FLAG, *inspect.signature(install).parameters}:
        value = {"spread": {"label": "rack"}} if keyword == "options" else "1"
        assert functions.build_shoal_arguments(kind, ["chat"], "--install", {keyword: value})[3].startswith("--")


@pytest.mark.parametrize(
    ("call", "error", "why"),
    [
        (lambda: install("chat", count=1), BadArgument, "expected 'supervise', 'proxy' or 'publish'"),
        (lambda: install("supervise", "a", "b"), BadArgument, "got 2 names"),
        (lambda: install("proxy", "a", output="json"), TypeError, "output"),
        (lambda: install("proxy"), BadArgument, "got 0 names"),
        (lambda: install("proxy", "a", env={"A": "\0"}), BadArgument, "cannot run the command"),
        (lambda: install("proxy", "a", listen=["a"] * 2), BadArgument, "listen: expected one"),
        (lambda: install("proxy", "--uninstall"), BadArgument, "argument name"),
        (lambda: install("supervise", "a", count=1, start=print), BadArgument, "start: an installed service cannot"),
        (lambda: install("supervise", "a", count=1, command="ollama serve"), BadArgument, "a list of texts"),
        (lambda: install("proxy", "a", lisen=1), TypeError, "did you mean 'listen'"),
        (lambda: install("proxy", "a", cwd="/no/such"), BadArgument, "/no/such"),
        (lambda: install("proxy", "a", listen=("0.0.0.0", 80)), BadArgument, "listen: expected one text or number"),
        (lambda: install("supervise", "a", count=1, gpus=[0, 1]), BadArgument, r"gpus: .* got \[0, 1\]"),
        (lambda: install("proxy", "a", env={"HF_TOKEN": None}), BadArgument, "env: expected text for HF_TOKEN"),
        (lambda: install("publish", "a", port=70000), UsageError, "65535"),
        (lambda: uninstall("supervise", "a", count=1), BadArgument, "expected 0"),
    ],
)
def test_invalid_install_arguments_raise_an_error_that_names_the_cause(call, error, why):
    with pytest.raises(error, match=why):
        call()


def running(monkeypatch, script):
    monkeypatch.setattr(
        functions, "shoal_command_line", lambda *_: [sys.executable, "-uSc", f"import os, signal; {script}"]
    )


@pytest.mark.parametrize(("code", "kind"), [(1, ShoalError), (2, UsageError), (5, Refused), (99, ShoalError)])
def test_failed_install_raises_the_error_class_of_its_exit_code_with_the_last_output(monkeypatch, code, kind):
    running(monkeypatch, f"print('starts'); os.write(2, b'no model'); os._exit({code})")
    told = []
    with pytest.raises(kind, match=f"^shoal proxy chat has failed with exit code {code}\nstarts\nno model$") as raised:
        install("proxy", "chat", report=told.append)
    assert (raised.type, told) == (kind, ["starts", "no model"])


def test_install_raises_deadline_passed_if_the_service_is_not_ready_in_time(monkeypatch):
    running(monkeypatch, "signal.pause()")
    with pytest.raises(DeadlinePassed, match=r"chat is not ready after 0\.1 s"):
        install("proxy", "chat", timeout=0.1)


def test_env_argument_keeps_the_api_socket_variable_of_the_caller(monkeypatch):
    running(monkeypatch, "print(*map(os.getenv, ('SHOAL_API_SOCKET', 'A', 'B')))")
    monkeypatch.setenv("SHOAL_API_SOCKET", "/own")
    monkeypatch.setenv("B", "b")
    told = []
    install("proxy", "chat", env={"A": "a"}, report=told.append)
    assert told == ["/own a None"]


@pytest.fixture
def echo(monkeypatch):
    """The child prints its line, and whether Python ignores the environment."""
    script = "import sys; print(*sys.argv[1:], sys.flags.ignore_environment)"
    monkeypatch.setattr(functions, "shoal_command_line", lambda *words: [sys.executable, "-Sc", script, *words])


@pytest.mark.parametrize(
    ("call", "line"),
    [
        (lambda: install("proxy", "a", "b", wait=90, resend=True), "proxy a b --install --wait=90s --resend"),
        (lambda: install("proxy", "a", wait="2m", resend=False, timeout=60), "proxy a --install --wait=2m"),
        (lambda: install("supervise", "a", requirement="x", command=["y"]), "supervise a --install --require=x -- y"),
        (lambda: uninstall("supervise", "a", count=0), "supervise a --uninstall --count=0"),
        (lambda: uninstall("publish", "a", socket_path=Path("/s")), "publish a --uninstall --socket=/s"),
    ],
)
def test_python_call_runs_the_matching_cli_command_and_prints_its_output(echo, capsys, call, line):
    call()
    assert capsys.readouterr().err == f"--from-program {line} 0\n"


def test_ignore_environment_flag_of_python_is_passed_to_the_subprocess(echo, monkeypatch):
    monkeypatch.setattr(functions, "sys", SimpleNamespace(flags=SimpleNamespace(ignore_environment=1)))
    told = []
    install("proxy", "a", report=told.append)
    assert told == ["--from-program proxy a --install 1"]


def test_install_error_includes_the_last_30_lines_of_output(monkeypatch):
    running(monkeypatch, "print(*range(40), sep=chr(10)); os._exit(1)")
    with pytest.raises(ShoalError) as raised:
        install("proxy", "chat", report=len)
    assert raised.value.message.splitlines()[1:] == [str(number) for number in range(10, 40)]


def test_exception_in_the_report_callback_stops_a_subprocess_that_ignores_sigint(monkeypatch):
    monkeypatch.setattr(functions, "_END_SECONDS", 0.05)
    running(monkeypatch, "signal.signal(2, signal.SIG_IGN); print('up'); signal.alarm(20); signal.pause()")
    began = time.monotonic()
    with pytest.raises(ValueError, match="up"):
        install("proxy", "chat", report=int)
    assert time.monotonic() - began < 15
