"""The entry points that choose nodes. Each makes its call with a condition's arguments, and returns an `Outcome`."""

import contextlib
import functools
import inspect
import io
import json
import queue
import secrets
import shlex
from collections.abc import Callable
from typing import NamedTuple
from unittest import mock

import pytest
from shoal import placement
from shoal.agent import NotReserved, submit
from shoal.agent.cli import main
from shoal.agent.client.placement_rules import format_rules_as_flags
from shoal.agent.jobs.model.spec import JobSpec
from shoal.agent.jobs.submitting import build_reserve_call_arguments
from shoal.placement.wire.requests import options_from_map, policy_from_map

from tests.deadlines import PATIENCE
from tests.integration.conditions.judge import LABELS, Outcome

AMOUNTS = ("cpus", "memory", "gpus", "gpu_memory", "resources")


class Entry(NamedTuple):
    """`takes`: the keys of `Condition.given` that `call` can pass on. `accepts`: a further test of a condition."""

    name: str
    takes: tuple[str, ...]
    call: Callable
    needs_amount: bool = False
    accepts: Callable = lambda _condition: True


def names(nodes):
    return [node.name for node in nodes]


def is_plain(condition):
    """Returns True if JSON can carry the condition."""
    return all(isinstance(value, str | int | dict) for value in condition.given.values())


def has_one_subject(condition):
    return not {"task", "require"} <= set(condition.given)


def with_count(given):
    """A query has the option `count` in place of copies."""
    given = dict(given)
    if "copies" in given:
        given["options"] = {**given.get("options", {}), "count": given.pop("copies")}
    return given


# The library


def by_library(function, source, cluster, given):
    given = with_count(given)
    nodes = cluster.nodes[source]
    subject = given.pop("task", given.pop("require", ""))
    for name, parse in (("options", options_from_map), ("policy", policy_from_map)):
        if isinstance(given.get(name), dict):
            given[name] = parse(given[name], name)
    if "now" in inspect.signature(function).parameters:
        given["now"] = 0.0
    if function is placement.reasons_against:
        return Outcome([node.name for node in nodes if not function(node, subject)], None)
    match result := function(nodes, subject, **given):
        case placement.Decision():
            return Outcome(names(result.chosen), result.warnings)
        case placement.Explanation():
            return Outcome(names(result.chosen), result.hints)
        case placement.Filtered():
            return Outcome(names(result.eligible), None)
    return Outcome(names(result.nodes))


def needs_no_claims(condition):
    """For the other conditions, the library refuses a client's nodes."""
    return condition.way not in ("amount of a Task", "amount in a field", "model of a map")


def library():
    takes = {
        **dict.fromkeys(("select_best_node", "filter_candidates", "reasons_against"), ("task",)),
        **dict.fromkeys(("place", "explain_placement"), ("task", "options", "copies", "policy")),
        **dict.fromkeys(("find_suitable_nodes", "explain_find"), ("require", "options", "copies")),
    }
    for name, arguments in takes.items():
        for source in ("view", "records", "members"):
            call = functools.partial(by_library, getattr(placement, name), source)
            entry = Entry(f"library {name} of {source}", arguments, call)
            yield entry._replace(accepts=needs_no_claims) if source == "members" else entry


# Python's clients


def by_query(method, handle, cluster, given):
    result = cluster.finished(getattr(cluster.handles[handle], method)(**with_count(given)))
    is_replaced = isinstance(given.get("task"), placement.Task) and not set(AMOUNTS).isdisjoint(given)
    if method == "situation":
        decision = placement.select_best_node(cluster.nodes["members"], result)
        return Outcome(names(decision.chosen), None if is_replaced else decision.warnings)
    if method == "explain":
        return Outcome(names(result.chosen), None if is_replaced else result.hints)
    return Outcome(names(getattr(result, "nodes", result)), getattr(result, "warnings", ()))


def held(cluster, block):
    """Returns the value of a `with` or an `async with`."""

    async def entered():
        async with block as value:
            return value

    if not hasattr(block, "__enter__"):
        return cluster.finished(entered())
    with block as value:
        return value


def by_reserve(method, handle, cluster, given):
    shoal = cluster.handles[handle]
    try:
        if method == "reserve":
            claims = [held(cluster, shoal.reserve(**given))]
        else:
            claims = held(cluster, shoal.reserve_group(**{"copies": 1, **given}))
    except NotReserved:
        return Outcome([])
    return Outcome([claim.node for claim in claims], claims[0].warnings)


def by_claim(cluster, given):
    claim = cluster.client.claim(new_id(), **given)
    return outcome_of(cluster, {**claim, "warnings": claim.warnings})


def by_hold(cluster, given):
    claim = held(cluster, cluster.client.hold(new_id(), **given))
    return Outcome([claim.node] if claim.granted else [], claim.warnings)


def by_place_claim(cluster, given):
    return outcome_of(cluster, cluster.client.place_claim(claim_id=new_id(), **{"task": "", **given}))


def by_claiming_place(cluster, given):
    decision = cluster.client.place(claim=True, **given)
    return outcome_of(cluster, {"claim": decision.claim, "warnings": decision.warnings})


def on_each_node(call, cluster, given):
    """Names each open node in turn. To name the node that has `only_for` would be to ask for it."""
    nodes = [node for node in LABELS if node != "nas"]
    outcomes = [call(cluster, {**given, "node": node}) for node in nodes]
    return Outcome([name for outcome in outcomes for name in outcome.names], outcomes[0].warnings)


def clients():
    finding = ("require", "options", "copies", *AMOUNTS)
    placing = (*finding, "task", "policy")
    reserving = ("require", "options", "task", "node", "model", *AMOUNTS)
    for handle in ("client", "aio", "replica", "aio replica", "embedded"):
        for method, takes in (
            ("find", finding),
            ("find_suitable_nodes", finding[:3]),
            ("place", placing),
            ("situation", placing),
        ):
            yield Entry(f"method {method} of {handle}", takes, functools.partial(by_query, method, handle))
        explain = functools.partial(by_query, "explain", handle)
        yield Entry(f"method explain of {handle}", (*finding, "task"), explain, accepts=has_one_subject)
    for handle in ("client", "aio", "embedded"):
        for method, takes in (("reserve", reserving), ("reserve_group", (*reserving, "copies", "strategy"))):
            call = functools.partial(by_reserve, method, handle)
            yield Entry(f"method {method} of {handle}", takes, call, needs_amount=True)
    for method, call in (("claim", by_claim), ("hold", by_hold)):
        on_each = functools.partial(on_each_node, call)
        yield Entry(
            f"method {method}", ("require", *AMOUNTS), on_each, needs_amount=True, accepts=lambda it: not it.asks
        )
    for method, call in (("place_claim", by_place_claim), ("place with claim", by_claiming_place)):
        yield Entry(f"method {method}", ("require", "options", "task", "policy", *AMOUNTS), call)


# The agent's calls, which HTTP shares, and the commands


def new_id():
    return secrets.token_hex(8)


def outcome_of(cluster, answer):
    """Reads the answer of any call, and releases its claims."""
    explanation = answer.get("explanation") or {}
    if {"claims", "claim", "granted"}.isdisjoint(answer):
        rows = answer.get("nodes", explanation.get("chosen", ()))
    else:
        rows = [row for row in answer.get("claims", [answer.get("claim", answer)]) if row and row.get("granted", True)]
        for row in rows:
            cluster.client.release(row["claim_id"], node=row["node_id"])
    return Outcome([row["name"] for row in rows], [*answer.get("warnings", ()), *explanation.get("hints", ())])


def by_call(name, cluster, given):
    args = {"claim_id": new_id(), **given} if name == "reserve" else with_count(given)
    if "require" in args:
        args["requirement"] = args.pop("require")
    if name == "place":
        args.setdefault("task", "")
    return outcome_of(cluster, cluster.client.call(name, args))


def flags_of(cluster, given, copies_flag="--copies"):
    words = ["--socket", cluster.client.socket_path]
    for name, value in given.items():
        if name == "task":
            file = cluster.directory / "task.json"
            file.write_text(json.dumps(value))
            words += [value] if isinstance(value, str) else ["--file", str(file)]
        elif name == "options":
            words += shlex.split(format_rules_as_flags(value))
            words += [f"--fallback={text}" for text in value.get("fallbacks", ())]
        elif name == "resources":
            words += [f"--resource={counter}={amount}" for counter, amount in value.items()]
        elif name == "policy":
            words += ["--rank", value["rank"]]
        else:
            words += [{"node": "--on", "copies": copies_flag}.get(name, f"--{name.replace('_', '-')}"), str(value)]
    return words


def by_command(command, cluster, given):
    if command == "place":
        given = {"task": "compile", **given}
    words = flags_of(cluster, given, "--copies" if command.startswith("claim") else "--count")
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        main([*command.split(), "-o", "json", *words])
    answer = json.loads(printed.getvalue())
    assert answer.get("error", {}).get("kind") in (None, "no-match", "refused"), answer
    return outcome_of(cluster, answer)


def has_flags(condition):
    """A flag replaces the requirement of a file, which the tests of the commands cover."""
    return is_plain(condition) and condition.way != "the task's beside require"


def has_job_rules(condition):
    return is_plain(condition) and "fallbacks" not in condition.given.get("options", ())


def calls_and_commands():
    usual = ("options", "copies", *AMOUNTS)
    for name, more in (("find", ("require", "selector")), ("place", ("task", "policy")), ("explain", ("require",))):
        yield Entry(f"call {name}", (*usual, *more), functools.partial(by_call, name), accepts=is_plain)
    takes = (*usual, "require", "task", "policy", "node", "strategy")
    yield Entry("call reserve", takes, functools.partial(by_call, "reserve"), needs_amount=True, accepts=is_plain)
    for name, more in (("find", ("selector",)), ("place", ("task", "policy", "model")), ("explain lab", ("model",))):
        yield Entry(
            f"command {name}", (*usual, "require", *more), functools.partial(by_command, name), accepts=has_flags
        )
    claim = functools.partial(by_command, "claim --anywhere")
    yield Entry(
        "command claim", (*usual, "require", "model", "strategy"), claim, needs_amount=True, accepts=has_job_rules
    )


# Jobs and workers


class Composed(BaseException):
    """Stops a job before it needs a queue or ssh. Its argument is the job's `JobSpec`."""


def by_job(kind, cluster, given):
    """Lets shoal compose the job, and sends its request to the agent as a queue would."""

    def stop(*arguments):
        specs = (getattr(argument, "spec", argument) for argument in arguments)
        raise Composed(next(spec for spec in specs if isinstance(spec, JobSpec)))

    with (
        mock.patch("shoal.agent.jobs.submitting.submit_batch", stop),
        mock.patch("shoal.agent.cli.commands.jobs.submit.validate_and_enqueue", stop),
        mock.patch("shoal.agent.cli.commands.jobs.exec.JobStarter", stop),
        mock.patch("threading.stack_size"),
        pytest.raises(Composed) as composed,
    ):
        start_job(kind, cluster, given)
    request = build_reserve_call_arguments(composed.value.args[0], new_id(), [], is_submitted=kind != "command exec")
    return outcome_of(cluster, cluster.client.call("reserve", request | {"claim_id": new_id()}))


def start_job(kind, cluster, given):
    if kind == "function submit":
        submit(["true"], socket_path=cluster.client.socket_path, **given)
    else:
        main([kind.split()[1], *flags_of(cluster, given), "--", "true"])


def by_supervisor(cluster, given):
    given = dict(given)
    count = given.pop("copies", 1)
    starts = queue.Queue()
    with cluster.client.supervise(f"w{new_id()}", count=count, start=lambda node, **_: starts.put(node), **given):
        nodes = [starts.get(timeout=PATIENCE) for _ in range(count)]
    return Outcome(nodes if all(nodes) else [])


def can_be_supervised(condition):
    """Without a suitable node, a supervisor only waits."""
    return has_job_rules(condition) and condition.can_hold and "same" not in condition.given.get("options", ())


def jobs():
    takes = ("require", "node", "options", "copies", *AMOUNTS)
    for kind in ("function submit", "command submit", "command exec"):
        call = functools.partial(by_job, kind)
        yield Entry(kind, (*takes, "model", "strategy"), call, needs_amount=True, accepts=has_job_rules)
    yield Entry("method supervise", takes, by_supervisor, needs_amount=True, accepts=can_be_supervised)


ENTRIES = [*library(), *clients(), *calls_and_commands(), *jobs()]
