"""Every entry point refuses an unclear request with its cause, and accepts its sound spelling without a warning."""

import contextlib
import functools
import io
from unittest import mock

import pytest
from shoal.agent import ShoalError
from shoal.agent.cli import main
from shoal.agent.errors import BadRequirement
from shoal.agent.integrations.adoption import reserved
from shoal.agent.supervision.capacity import CapacityFinder
from shoal.agent.supervision.core.values import CapacitySearch
from shoal.capabilities import CapabilityError

from tests.integration.conditions.agents import running_cluster
from tests.integration.conditions.entries import ENTRIES, Composed, Entry, new_id
from tests.integration.conditions.judge import LABELS, Outcome

USUAL = {"score": "0.5", "lag": "0.15", "tier": "batch", "gpu_name": "NVIDIA L40"}
MISJUDGED = {"score": "0.25", "lag": "0.25", "tier": "web", "gpu_name": "Tesla T4"}
# A job that selects nodes by their GPUs, but claims none, is told so.
NO_GPU = "the job gets no GPU"


# Each row has an unclear requirement, its sound spelling, and a part of the refusal.
IMPOSSIBLE = [
    ("!battery", "lab", "battery is a changing measurement"),
    ("tier=batch|web", "tier in (batch, web)", "web is read as a label"),
    ('gpu_name!="T4"', "gpu_name!=*T4*", "only a part of the name"),
    ('tier="ba*"', "tier=ba*", "not a wildcard"),
    ("ram_mb>=128", "ram_mb>=128MiB", "has no unit"),
    ("tier!=bacth", "tier!=web", "but some have batch"),
]
# No node is a clear match, so a call that picks is refused too.
UNDECIDED = ("lag<0.3", "lag<number(0.3)", "write lag<number(0.3)")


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


# `reasons_against` judges one node. The adapters of `submit` send the queue's request, which has been accepted.
LEFT_OUT = ("library reasons_against", "function submit", "command submit")
ALL_ENTRIES = [entry for entry in (*ENTRIES, *further_entries()) if not entry.name.startswith(LEFT_OUT)]
# These say why a node is left out, or skip it.
NEVER_REFUSE_UNDECIDED = ("explain", "method claim", "method hold", "claim --cpus", "supervise")


@pytest.fixture
def ask(cluster, caplog, capsys, monkeypatch):
    """Returns a function that makes a call, and returns the text of its error and its warnings."""
    monkeypatch.setenv("SHOAL_API_SOCKET", cluster.client.socket_path)

    def messages_of(entry, text):
        given = {"require": text} if "require" in entry.takes else {"task": {"requirement": text}}
        caplog.clear()
        capsys.readouterr()
        try:
            outcome = entry.call(cluster, {**given, "cpus": 0.01} if entry.needs_amount else given)
        except (ShoalError, CapabilityError) as error:
            return [f"{error}; {getattr(error, 'hint', '')}"]
        return [*(outcome.warnings or ()), *capsys.readouterr().err.splitlines(), *caplog.messages]

    return messages_of


@pytest.mark.parametrize("entry", ALL_ENTRIES, ids=lambda entry: entry.name.replace(" ", "_"))
def test_unclear_request_is_refused_and_its_sound_spelling_gets_no_warning(entry, ask):
    skips = any(words in entry.name for words in NEVER_REFUSE_UNDECIDED)
    for unclear, sound, said in IMPOSSIBLE if skips else (*IMPOSSIBLE, UNDECIDED):
        assert said in "".join(ask(entry, unclear)), unclear
        assert [text for text in ask(entry, sound) if "warning" in text and NO_GPU not in text] == [], sound


@pytest.mark.parametrize("entry", ALL_ENTRIES, ids=lambda entry: entry.name.replace(" ", "_"))
def test_value_of_another_type_is_refused_by_agents_but_not_by_the_library(entry, ask):
    assert ("compares by type" in "".join(ask(entry, "score<=int(1)"))) is ("library" not in entry.name)


def test_listing_is_refused_for_one_undecided_node_and_a_pick_skips_that_node(cluster):
    shoal = cluster.client
    with pytest.raises(BadRequirement, match="unclear for mini"):
        shoal.find("score>=0.3")
    assert "mini" not in shoal.find("score>=0.3, tier=batch")
    skipped = shoal.call("find", {"requirement": "score>=0.3", "skip_unclear": True})["nodes"]
    assert "mini" not in [row["name"] for row in skipped] != []
    assert shoal.place(require="score>=0.3").nodes[0].name != "mini"
    with shoal.reserve(cpus=0.01, require="score>=0.3") as claim:
        assert claim.node != "mini"
    denied = shoal.claim(new_id(), node="mini", cpus=0.01, require="score>=0.3")
    assert (denied.granted, "write score>=number(0.3)" in denied.reason) == (False, True)


@pytest.mark.parametrize("accepted", [{"waited_s": 1}, {"features": ["submit"]}, {"skip_unclear": True}])
def test_accepted_reservation_skips_undecided_nodes_and_says_why(cluster, accepted):
    answer = cluster.client.call("reserve", {"claim_id": new_id(), "cpus": 0.01, "requirement": "lag<0.3", **accepted})
    assert not answer["ok"]
    assert "lag<number(0.3)" in str(answer["explanation"])


@pytest.mark.parametrize("accepted", [{"waited_s": 1}, {"features": ["submit"]}, {"skip_unclear": True}])
def test_accepted_reservation_is_granted_despite_a_near_miss(cluster, accepted):
    arguments = {"claim_id": new_id(), "cpus": 0.01, "requirement": "tier!=bacth", "ttl_s": 5}
    assert cluster.client.call("reserve", arguments | accepted)["ok"]


def test_supervisor_searches_around_an_undecided_node_also_in_a_preference(cluster):
    prefer = {"prefer": [{"requirement": "lag<0.3"}]}
    finder = CapacityFinder(cluster.client, {"cpus": 0.01, "requirement": "score>=0.3", "options": prefer})
    names = finder.find_free_nodes(CapacitySearch(9)).names_by_id.values()
    assert names
    assert "mini" not in names


@pytest.mark.parametrize("text", ["!battery", "ram_mb>=128", "tier!=bacth", "score<=int(1)"])
def test_only_a_new_service_is_refused_for_a_term_that_cannot_be_meant(cluster, text):
    finder = CapacityFinder(cluster.client, {"cpus": 0.01, "requirement": text})
    with pytest.raises(BadRequirement):
        finder.validate_request()
    finder.validate_request(is_new=False)


def test_installed_service_starts_although_its_label_is_gone_and_resembles_another(cluster):
    finder = CapacityFinder(cluster.client, {"cpus": 0.01, "requirement": "tiers=batch"})
    with pytest.raises(BadRequirement, match="no node satisfies"):
        finder.validate_request(is_new=False)
    finder.validate_request(is_new=False, is_installed=True)


def test_watch_is_refused_at_its_start_but_later_skips_an_undecided_node(cluster, capsys):
    line = ["--socket", cluster.client.socket_path, "find", "weight>=0.3", "--watch", "1", "-o", "name"]
    cluster.client.set_labels({"weight": "0.5"})
    steps = iter([lambda: cluster.client.set_labels({"weight": "0.25"}), mock.Mock(side_effect=Composed)])
    clock = mock.Mock(sleep=lambda _seconds: next(steps)())
    with mock.patch("shoal.agent.cli.listing.time", clock), pytest.raises(Composed):
        main(line)
    assert "weight>=0.3 is unclear" in capsys.readouterr().err
    assert main(line) == BadRequirement.exit_code


PREFERRING = [entry for entry in ALL_ENTRIES if "options" in entry.takes and "library explain" not in entry.name]


@pytest.mark.parametrize("entry", PREFERRING, ids=lambda entry: entry.name.replace(" ", "_"))
def test_preference_that_cannot_rank_nodes_is_refused(entry, cluster):
    def prefer(text):
        amount = {"cpus": 0.01} if entry.needs_amount else {}
        try:
            entry.call(cluster, {"options": {"prefer": [{"requirement": text}]}, **amount})
        except (ShoalError, CapabilityError, AssertionError) as error:  # the adapter of a command asserts its success
            return f"{error}; {getattr(error, 'hint', '')}"
        return ""

    assert "as in bays>=8 or bays<=1" in prefer("bays")
    assert "write node.name=pc" in prefer("pc")
    assert prefer("bays>=8") == prefer("audited") == prefer("gpu_count") == ""
