"""Every entry point gives the same warning for a doubtful request, exactly once, and none for its sound spelling.

A result carries the warning, a command prints it on stderr, and a call whose result cannot carry it logs it.
"""

import contextlib
import functools
import io
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

import pytest
from shoal.agent.cli import main
from shoal.agent.client import value_warnings
from shoal.agent.integrations.adoption import reserved

from tests.integration.conditions.agents import running_cluster
from tests.integration.conditions.entries import ENTRIES, Composed, Entry, new_id
from tests.integration.conditions.judge import LABELS, Outcome

USUAL = {"score": "0.5", "roles": "web", "tier": "batch", "cuda": 1300, "app": "0.9", "gpu_name": "NVIDIA L40"}
MISJUDGED = {"score": "0.25", "roles": "web,db", "tier": "web", "cuda": 1202, "app": "0.10", "gpu_name": "Tesla T4"}
# A job that selects nodes by their GPUs, but claims none, is told so.
NO_GPU = "the job gets no GPU"
LISTS_WEB = 'roles in (web, glob("web,*"), glob("*,web"), glob("*,web,*"))'


class Doubt(NamedTuple):
    """The arguments of a doubtful request and of its sound spelling, and a part of the warning."""

    doubtful: dict
    sound: dict
    said: str


def required(doubtful, sound, said):
    return Doubt({"require": doubtful}, {"require": sound}, said)


def preferred(doubtful, sound, said):
    return Doubt(*({"options": {"prefer": [{"requirement": text}]}} for text in (doubtful, sound)), said)


DOUBTS = [
    required("score>=0.3", "score>=number(0.3)", "matches 0.25"),
    required("app>=0.9", "app>=v0.9", "app>=v0.9 for a version"),
    required("!battery", "lab", "battery is a changing measurement"),
    required("roles=web", LISTS_WEB, "roles is compared as a whole"),
    required("tier=batch|web", "tier in (batch, web)", "web is read as a label"),
    required("gpu_name!=T4", "gpu_name!=*T4*", "compares the whole name"),
    required("cuda!=12", "cuda!=12.0", "12 means only cuda 12.0"),
    required("ram_mb>=128", "ram_mb>=128MiB", "means 128 MiB"),
    Doubt(*({"task": {"requirement": "lab"}, "require": f"app>={bound}"} for bound in ("0.9", "v0.9")), "app>=v0.9"),
    preferred("bays", "bays>=2", "does not rank"),
    preferred("pc", "node.name=pc", "did you mean node.name=pc?"),
    preferred("node.name=gone", "node.name=pc", "no known node has that name"),
    preferred("score>=0.3", "score>=number(0.3)", "matches 0.25"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    labels = {name: own | (MISJUDGED if name == "mini" else USUAL) for name, own in LABELS.items()}
    with running_cluster(tmp_path_factory.mktemp("c"), labels) as running:
        yield running


# The entry points that take a requirement, beyond those of `entries`


def by_listing_method(method, handle, cluster, given):
    cluster.finished(getattr(cluster.handles[handle], method)(**given))
    return Outcome([])


def by_listing_call(name, cluster, given):
    answer = cluster.client.call(name, {"requirement": given["require"], **({"members": 1} if name == "wait" else {})})
    return Outcome([], answer.get("warnings", ()))


def by_listing_command(words, cluster, given):
    with contextlib.redirect_stdout(io.StringIO()):
        main(["--socket", cluster.client.socket_path, *words.split(), given["require"]])
    return Outcome([])


def by_actor(cluster, given):
    with cluster.client.published("troupe", "main", "here"), reserved(cluster.client, "troupe", None, given):
        return Outcome([])


def by_submitit(cluster, given):
    executor = pytest.importorskip("submitit").AutoExecutor(cluster.directory / new_id(), cluster="shoal")
    executor.update_parameters(shoal_require=given["require"])
    with mock.patch("shoal.agent.jobs.submit_batch", side_effect=Composed), pytest.raises(Composed):
        executor.submit(abs, 1)
    return Outcome([])


def by_dask_cluster(_cluster, given):
    pytest.importorskip("distributed")
    from shoal.agent.integrations import dask_cluster

    with mock.patch.object(dask_cluster, "validate_request", side_effect=Composed), pytest.raises(Composed):
        dask_cluster.ShoalCluster(security=False, **given)
    return Outcome([])


def further_entries():
    only = ("require",)
    for handle in ("client", "aio", "replica", "aio replica", "embedded"):
        for method in ("members", "models", "wait"):
            yield Entry(f"method {method} of {handle}", only, functools.partial(by_listing_method, method, handle))
    for name in ("members", "models", "wait", "gpus", "capacity"):
        yield Entry(f"call {name}", only, functools.partial(by_listing_call, name))
    for words in ("members --filter", "models --require", "wait --require", "gpus", "claim --cpus 0.01 --require"):
        yield Entry(f"command {words}", only, functools.partial(by_listing_command, words))
    yield Entry("integration actor", ("require", "options"), by_actor, needs_amount=True)
    yield Entry("integration submitit", only, by_submitit)
    yield Entry("integration dask", only, by_dask_cluster)


# The library has no agent to ask, and a `situation` is only an input for it.
WARNING_ENTRIES = [
    entry for entry in (*ENTRIES, *further_entries()) if not entry.name.startswith(("library", "method situation"))
]
LOGGING = ("method find_suitable_nodes", "method members", "method models", "method wait")
QUEUED = ("function submit", "command submit")


def takes(entry, given):
    joins_requirements = entry.name.startswith(("method place", "method reserve"))
    return set(given) <= set(entry.takes) and (joins_requirements or "task" not in given)


def channel_of(entry):
    if entry.name.startswith("command explain"):  # the explanation is its output
        return "result"
    if entry.name.startswith(("command", "method supervise")):  # a supervisor reports there by default
        return "stderr"
    if entry.name.startswith((*LOGGING, "function", "integration")):
        return "log"
    return "result"


@pytest.fixture
def ask(cluster, caplog, capsys, monkeypatch):
    """Returns a function that makes a call, and returns its warnings by channel."""
    monkeypatch.setenv("SHOAL_API_SOCKET", cluster.client.socket_path)

    def warnings_of(entry, given):
        caplog.clear()
        capsys.readouterr()
        outcome = entry.call(cluster, {**given, "cpus": 0.01} if entry.needs_amount else given)
        return {
            "result": list(outcome.warnings or ()),
            "stderr": [line for line in capsys.readouterr().err.splitlines() if "warning" in line],
            "log": [record.getMessage() for record in caplog.records if record.levelname == "WARNING"],
        }

    return warnings_of


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("entry", WARNING_ENTRIES, ids=lambda entry: entry.name.replace(" ", "_"))
def test_questionable_request_gets_exactly_one_warning_and_its_corrected_form_gets_none(entry, ask):
    doubts = [doubt for doubt in DOUBTS if takes(entry, doubt.doubtful)]
    assert doubts
    channel = channel_of(entry)
    for doubtful, sound, said in doubts:
        value_warnings._log_warning_once.cache_clear()
        told = ask(entry, doubtful)
        assert sum(said in text for text in told[channel]) == 1, (doubtful, told)
        if channel != "log":
            assert told["log"] == [], doubtful
        if entry.name in QUEUED:  # the queue writes the warnings of its reservation into the job's log
            assert told["result"] == [], doubtful
        told = ask(entry, sound)
        assert [text for texts in told.values() for text in texts if NO_GPU not in text] == [], sound


@pytest.mark.parametrize("handle", ["client", "aio", "replica", "aio replica", "embedded"])
def test_list_returning_methods_log_a_repeated_warning_once_and_log_no_hints(cluster, caplog, handle):
    shoal = cluster.handles[handle]
    value_warnings._log_warning_once.cache_clear()
    for _ in range(2):
        assert cluster.finished(shoal.find_suitable_nodes("!battery, absent")) == ()
        assert cluster.finished(shoal.members("!battery, absent")) == ()
    (message,) = caplog.messages
    assert message.startswith("battery is a changing measurement")


@pytest.mark.parametrize("handle", ["client", "aio", "replica", "aio replica", "embedded"])
@pytest.mark.parametrize("fake", [mock.Mock, SimpleNamespace])
def test_find_suitable_nodes_works_when_find_is_mocked(cluster, handle, fake):
    shoal = cluster.handles[handle]
    with mock.patch.object(type(shoal), "find", return_value=fake(nodes=("a",))):
        assert cluster.finished(shoal.find_suitable_nodes("score>=0.3")) == ("a",)


def test_refused_reserve_includes_the_warning_about_its_requirement(cluster):
    outcome = cluster.client.call("reserve", {"claim_id": new_id(), "cpus": 1, "requirement": "roles=db"})
    assert not outcome["ok"]
    (warning,) = outcome["warnings"]
    assert warning.startswith("roles is compared as a whole")
