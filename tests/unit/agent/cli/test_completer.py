"""Completion of command lines: commands, options, fixed values, and names that the agent knows."""

import pytest
import shoal.agent.client.checked_client  # noqa: F401 - its base class must be the real client, which tests here replace
from shoal.agent.cli.command import command_of
from shoal.agent.cli.completer import FILES, WORDS, find_completions
from shoal.agent.cli.entry import main
from shoal.agent.cli.table import COMMANDS
from shoal.agent.errors import ShoalError
from shoal.capabilities.values.labels import NODE_FACTS

NODES = [
    {"name": "web-1", "node_id": "1" * 32, "labels": {"gpu_count": 1, "zone": "a"}},
    {"name": "web-2", "node_id": "2" * 32, "labels": {"gpu_name": "x"}},
    {"name": "", "node_id": "3" * 32, "labels": None},
    {"name": "$(touch PWNED)", "node_id": "4" * 32, "labels": {"bad key": 1, "-o": 2}},
]


@pytest.fixture
def cluster(monkeypatch):
    """Replaces the agent with one that answers `NODES`. Returns the list of the sockets that were used."""
    asked = []

    class Client:
        def __init__(self, path, timeout):
            asked.append(path)

        def __enter__(self):
            return self

        def __exit__(self, *_):
            pass

        def call(self, name, args):
            return {"nodes": NODES}

    monkeypatch.setattr("shoal.agent.client.client.Client", Client)
    return asked


def words(line):
    """Returns the candidates for the end of a line; `_` stands for an empty last word."""
    kind, found = find_completions(["" if word == "_" else word for word in line.split()])
    return found if kind == WORDS else kind


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("mem", ["members"]),
        ("labels _", ["list", "set", "unset"]),
        ("labels s", ["set"]),
        ("--socket /x -o json labels s", ["set"]),
        ("find --lim", ["--limit"]),
        ("wait --m", ["--matching", "--members", "--memory"]),
        ("members -o j", ["json", "jsonl"]),
        ("members --output=j", ["--output=json", "--output=jsonl"]),
        ("members --output = j", ["json", "jsonl"]),
        ("-o w", ["wide"]),
        ("--socket _", FILES),
        ("run --config _", FILES),
        ("run --http-socket _", FILES),
        ("run --profile l", ["lan", "local"]),
        ("keys install _", FILES),
        ("completion z", ["zsh"]),
        ("no-such-command _", []),
        ("version _", []),
        ("find --limit _", []),
        ("members --sort add", ["address"]),
        ("members --columns name,lo", ["name,load"]),
        ("run --group-calls cordon,unc", ["cordon,uncordon"]),
        ("place x --pick t", ["two_choices"]),
        ("place x --without sk", ["skew"]),
    ],
)
def test_commands_and_options_are_completed_without_an_agent(line, found):
    assert words(line) == found


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("show web", ["web-1", "web-2"]),
        ('show "web', ["web-1", "web-2"]),
        ("find 'zone=a,gpu_n", ["zone=a,gpu_name"]),
        ("show 3", ["3" * 32]),
        ("--socket /x show web-1", ["web-1"]),
        ("explain req web-2", ["web-2"]),
        ("find --avoid web-1", ["web-1"]),
        ("history w", ["web-1", "web-2"]),
        ("cordon web-1", ["web-1"]),
        ("members web", ["web-1", "web-2"]),
        ("members gpu_c", ["gpu_count"]),
        ("show 4", ["4" * 32]),
        ("find gpu_", ["gpu_count", "gpu_name"]),
        ("find zone=a,gpu_c", ["zone=a,gpu_count"]),
        ("find zone = a,gpu_c", ["a,gpu_count"]),  # bash splits the words in this way
        ("find node.", sorted(NODE_FACTS)),
        ("labels unset node.", []),
        ("find zone=$(id)", []),
        ("place x --require zo", ["zone"]),
        ("find --spread zo", ["zone"]),
        ("labels unset gpu_c", ["gpu_count"]),
    ],
)
def test_only_shell_safe_names_from_the_agent_are_offered_as_completions(cluster, line, found):
    assert words(line) == found


@pytest.mark.parametrize(
    ("line", "answer"),
    [
        ("keys use k", {"keys": [{"id": "k1"}, {"id": "k2"}, {"id": "$(id)"}]}),
        ("keys rotate --to k", {"keys": [{"id": "k1"}, {"id": "k2"}]}),
        ("release k", {"claims": [{"claim_id": "k1"}, {"claim_id": "k2"}, {"claim_id": "k;id"}]}),
    ],
)
def test_key_ids_and_claim_ids_are_completed_from_the_agent(monkeypatch, line, answer):
    monkeypatch.setattr("shoal.agent.client.client.Client.call", lambda *_: answer)
    assert words(line) == ["k1", "k2"]


def test_completion_queries_the_agent_given_by_the_socket_flag(cluster):
    words("--socket /a show w")
    words("show w")
    words("--socket=/b show w")
    assert cluster == ["/a", None, "/b"]


@pytest.mark.parametrize("answer", [ShoalError("nobody answers"), OSError(), KeyError(), TypeError()])
def test_unreachable_agent_yields_no_completions(monkeypatch, answer):
    def fail(*_, **__):
        raise answer

    monkeypatch.setattr("shoal.agent.client.client.Client", fail)
    assert words("show w") == []


def test_every_command_completes_its_options_and_arguments(cluster):
    for name in COMMANDS:
        assert "--help" in words(f"{name} --h"), name
        for option in command_of(name).parser(name).option_names():
            words(f"{name} {option} _")
        words(f"{name} _")
        words(f"{name} a b c d _")


def test_a_requirement_in_quotes_is_completed_after_a_space(cluster):
    assert find_completions(["find", "'zone=a, !gpu_n"]) == (WORDS, ["zone=a, !gpu_name"])


def test_completion_command_handles_partial_words_that_start_with_dashes(capsys):
    """`shoal find --<TAB>` once offered `--find`, because the parser took the dashes for the end of its own options."""
    for last in ("--", "-", "--lim", "-o--", "--output=--"):
        assert main(["completion", "words", "--", "find", last]) == 0
        found = capsys.readouterr().out.splitlines()
        assert found == [WORDS, *find_completions(["find", last])[1]]
