"""Slips on the command line get a hint that can be typed, and lists give ids that other commands take."""

import sys
from types import SimpleNamespace

import pytest
from shoal.agent.cli import main
from shoal.agent.cli.commands import control
from shoal.agent.cli.commands.jobs import listing
from shoal.agent.cli.commands.jobs.all_users import summarise_claims_by_job
from shoal.agent.cli.commands.workers import shell_safe_worker_addresses
from shoal.agent.cli.table import LABELS_HINT
from shoal.agent.client.checked_client import CheckedClient
from shoal.agent.errors import Refused, UnknownNode


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("2h 1", "write shoal extend 1 2h"),
        ("1h30m 17_3@gpu1", "write shoal extend 17_3@gpu1 1h30m"),
        ("+2:00:00 1", "write shoal extend 1 +2:00:00"),
        ("1 -10m", "to end a job sooner, use shoal cancel JOB"),
    ],
)
def test_misused_extend_arguments_get_a_hint_with_the_correct_command(line, hint, capsys, tmp_path):
    assert main(["--socket", str(tmp_path / "none"), "extend", *line.split()]) == 2
    assert capsys.readouterr().err.endswith(f"  hint: {hint}\n")


@pytest.mark.parametrize("name", ["watch", "labels set", "claim", "uncordon"])
def test_top_level_help_lists_the_everyday_commands(name, capsys):
    assert main(["--help"]) == 0
    assert f"\n  {name}  " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("guess", "hint"),
    [
        ("reserve", "did you mean shoal claim?"),
        ("metrics", "read /metrics"),
        *((guess, "shoal cancel --requeue JOB") for guess in ("requeue", "evict", "preempt")),
    ],
)
def test_guessed_command_name_gets_a_hint_at_the_real_equivalent(guess, hint, capsys):
    assert main([guess]) == 2
    assert hint in capsys.readouterr().err


@pytest.mark.parametrize(
    "line",
    [
        "labels gpu2",
        "labels list gpu2",
        "label gpu1 role=train",
        "labels set gpu1 role=train",
        "labels set --node gpu1 role=train",
        "labels set --node=gpu1 role=train",
        "labels unset --on gpu1 role",
    ],
)
def test_passing_a_node_name_to_the_labels_command_gets_a_hint(line, capsys, tmp_path):
    try:
        code = main(["--socket", str(tmp_path / "none"), *line.split()])
    except SystemExit as stop:  # raised by argparse
        code = stop.code
    assert code == 2
    assert LABELS_HINT in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("members --json", "write -o json"),
        ("members --csv", "write -o csv"),
        ("submit --json -- true", "write -o json"),
        ("exec --env A=1 -- true", "write NAME=VALUE before shoal"),
        ("submit --env=A=1 true", "write NAME=VALUE before shoal"),
        ("exec --all -- true", "xargs -I{} ssh {} COMMAND"),
        ("exec --nodes 2 -- true", "--copies N"),
        ("run --gpus 1 -- true", "use shoal exec"),
        ("run python train.py", "use shoal exec"),
        ("run --jion box", "did you mean --join?"),
        ("wait 17", "write shoal wait --job 17"),
    ],
)
def test_guessed_option_gets_a_hint_at_the_right_way(line, hint, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(line.split())
    assert hint in capsys.readouterr().err.partition("hint: ")[2]


def test_handles_for_scripts_include_only_ready_workers_with_safe_addresses():
    handles = ["10.0.0.7:80", "[fd00::7]:80", "-oProxyCommand=x", "a b", "*"]
    rows = [{"handle": handle, "state": "ready"} for handle in handles] + [{"handle": "h:1", "state": "starting"}]
    assert shell_safe_worker_addresses(rows) == handles[:2]


@pytest.mark.parametrize(
    ("address", "hint"),
    [("127.0.0.1:7001", "shoal drain box --reason 'new fan' --socket /demo/box.sock"), ("10.0.0.7:7931", "go there")],
)
def test_remote_drain_without_a_key_hints_at_the_socket_if_the_agent_is_local(address, hint, monkeypatch, capsys):
    def refuse(*_arguments, **_keywords):
        raise Refused("no key", hint="go there")

    node = {"node_id": "b", "here": False, "addr": address}
    answers = {"show": {"node": node}, "claims": {"launch": {"socket": "/demo/box.sock"}}}
    monkeypatch.setattr(CheckedClient, "call", lambda _client, name, _args: answers[name])
    monkeypatch.setattr(control, "call_agent", refuse)
    assert main(["drain", "box", "--reason", "new fan"]) == Refused.exit_code
    assert capsys.readouterr().err.endswith(f"{hint}\n")


def test_a_job_that_was_taken_over_keeps_its_id_and_shows_an_idle_gpu():
    jobs = ("17_3@old", "17_4@old", "18@gpu_1", "17_1")
    rows = [{"job": job, "holder": "h", "holder_name": "new", "user": "a", "claim_id": job, "note": ""} for job in jobs]
    assert [row["id"] for row in summarise_claims_by_job([], rows)] == ["17@old", "18@gpu_1", "17@new"]

    claims = [row | {"fence": 1, "gpus": [0], "idle_s": 3600 * hours} for hours, row in enumerate(rows, 1)]
    running = [{"id": shown, "state": "running"} for shown in ("17@old", "18@gpu_1", "17")]
    listing._add_gpu_notes(running, SimpleNamespace(user_job_claims=claims, local_queue=SimpleNamespace(node_id="h")))
    assert [row["idle"] for row in running] == ["17_4: GPU idle for 2h", "GPU idle for 3h", "17_1: GPU idle for 4h"]


@pytest.mark.parametrize(("hint", "ending"), [(None, "the claim's node\n"), ("did you mean b?", "; did you mean b?\n")])
def test_release_with_two_claim_ids_hints_that_it_takes_only_one(hint, ending, monkeypatch, capsys):
    def refuse(*_arguments):
        raise UnknownNode("no node is called 'second'", hint=hint)

    monkeypatch.setattr(CheckedClient, "call", refuse)
    assert main(["release", "first", "second"]) == UnknownNode.exit_code
    printed = capsys.readouterr().err
    assert "hint: shoal release takes one claim" in printed
    assert printed.endswith(ending)


@pytest.mark.parametrize(
    ("line", "is_terminal", "holder", "is_advised"),
    [
        ("claims", True, {"node_id": "b", "state": "alive"}, True),
        ("claims", True, {"node_id": "b", "state": "left"}, False),
        ("claims", True, {"node_id": "a", "state": "alive"}, False),
        ("claims", False, {"node_id": "b", "state": "alive"}, False),
        ("claims -o name", True, {"node_id": "b", "state": "alive"}, False),
        ("claims a", True, {"node_id": "b", "state": "alive"}, False),
    ],
)
def test_claims_on_a_terminal_suggests_the_all_flag_if_other_nodes_have_claims(
    line, is_terminal, holder, is_advised, monkeypatch, capsys
):
    nodes = [{**holder, "claims": 1}, {"node_id": "idle", "state": "alive", "claims": 0}]
    answers = {"claims": {"node_id": "a", "claims": []}, "capacity": {"nodes": nodes}}
    monkeypatch.setattr(CheckedClient, "call", lambda _client, name, _args=None: answers[name])
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    assert main(line.split()) == 0
    assert ("shoal claims --all" in capsys.readouterr().err) is is_advised
