"""Adapters for every entry point of shoal that chooses nodes: functions, methods, API calls and commands.

`ENTRIES` lists the adapters. Each adapter takes the running `cluster` of `agents.py` and the `arguments` of a test
condition from `ways.py`. It calls its entry point, and returns an `Outcome` with the chosen nodes and the warnings.
"""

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
    """A function, method, API call or command of shoal that chooses nodes, and how a test calls it.

    `call(cluster, arguments)` returns the chosen nodes and the warnings. `takes` names the arguments that `call`
    supports. `needs_amount` is true if the request must ask for some resource, such as CPUs. `accepts(condition)`
    returns False for any further test conditions that this entry point does not support.
    """

    name: str
    takes: tuple[str, ...]
    call: Callable
    needs_amount: bool = False
    accepts: Callable = lambda _condition: True


def names(nodes):
    return [node.name for node in nodes]


def is_plain(condition):
    """Returns True if all arguments of the test condition are strings, integers or dicts, which JSON can carry."""
    return all(isinstance(value, str | int | dict) for value in condition.given.values())


def lacks_task_or_requirement(condition):
    """Returns False if the test condition passes both the arguments `task` and `require`."""
    return not {"task", "require"} <= set(condition.given)


def move_copies_to_count_option(arguments):
    """Returns a copy of the arguments with `copies` moved to `options["count"]`, which is where queries take it."""
    arguments = dict(arguments)
    if "copies" in arguments:
        arguments["options"] = {**arguments.get("options", {}), "count": arguments.pop("copies")}
    return arguments


# Adapters for the functions of the library `shoal.placement`.


def call_library_function(function, source, cluster, arguments):
    """Calls a function of `shoal.placement` on the cluster's nodes, and returns the chosen nodes and warnings.

    `source` selects the format in which the nodes are passed: "view", "records" or "members".
    """
    arguments = move_copies_to_count_option(arguments)
    nodes = cluster.nodes[source]
    subject = arguments.pop("task", arguments.pop("require", ""))
    for name, parse in (("options", options_from_map), ("policy", policy_from_map)):
        if isinstance(arguments.get(name), dict):
            arguments[name] = parse(arguments[name], name)
    if "now" in inspect.signature(function).parameters:
        arguments["now"] = 0.0
    if function is placement.reasons_against:
        return Outcome([node.name for node in nodes if not function(node, subject)], None)
    match result := function(nodes, subject, **arguments):
        case placement.Decision():
            return Outcome(names(result.chosen), result.warnings)
        case placement.Explanation():
            return Outcome(names(result.chosen), result.hints)
        case placement.Filtered():
            return Outcome(names(result.eligible), None)
    return Outcome(names(result.nodes))


def can_run_on_client_nodes(condition):
    """Returns True if the placement library can evaluate the test condition on nodes from `Client.members()`.

    The library refuses such nodes for conditions that depend on how much of their resources is claimed.
    """
    return condition.way not in ("amount of a Task", "amount in a field", "model of a map")


def library():
    """Yields an entry point for each node-choosing function of `shoal.placement`, with each format of the nodes."""
    takes = {
        **dict.fromkeys(("select_best_node", "filter_candidates", "reasons_against"), ("task",)),
        **dict.fromkeys(("place", "explain_placement"), ("task", "options", "copies", "policy")),
        **dict.fromkeys(("find_suitable_nodes", "explain_find"), ("require", "options", "copies")),
    }
    for name, arguments in takes.items():
        for source in ("view", "records", "members"):
            call = functools.partial(call_library_function, getattr(placement, name), source)
            entry = Entry(f"library {name} of {source}", arguments, call)
            yield entry._replace(accepts=can_run_on_client_nodes) if source == "members" else entry


# Adapters for the methods of the Python clients.


def call_query_method(method, handle, cluster, arguments):
    """Calls a read-only client method, such as `find` or `place`, and returns the chosen nodes and the warnings.

    `method` is the method's name, and `handle` names the type of client, such as "aio".
    """
    result = cluster.finished(getattr(cluster.handles[handle], method)(**move_copies_to_count_option(arguments)))
    is_replaced = isinstance(arguments.get("task"), placement.Task) and not set(AMOUNTS).isdisjoint(arguments)
    if method == "situation":
        decision = placement.select_best_node(cluster.nodes["members"], result)
        return Outcome(names(decision.chosen), None if is_replaced else decision.warnings)
    if method == "explain":
        return Outcome(names(result.chosen), None if is_replaced else result.hints)
    return Outcome(names(getattr(result, "nodes", result)), getattr(result, "warnings", ()))


def held(cluster, context_manager):
    """Enters and immediately exits a sync or async context manager, and returns the value that it yielded."""

    async def entered():
        async with context_manager as value:
            return value

    if not hasattr(context_manager, "__enter__"):
        return cluster.finished(entered())
    with context_manager as value:
        return value


def call_reserve_method(method, handle, cluster, arguments):
    """Reserves resources and releases them again. Returns the nodes that granted them, and the warnings.

    `method` is "reserve" or "reserve_group", and `handle` names the type of client, such as "aio".
    """
    shoal = cluster.handles[handle]
    try:
        if method == "reserve":
            claims = [held(cluster, shoal.reserve(**arguments))]
        else:
            claims = held(cluster, shoal.reserve_group(**{"copies": 1, **arguments}))
    except NotReserved:
        return Outcome([])
    return Outcome([claim.node for claim in claims], claims[0].warnings)


def call_claim_method(cluster, arguments):
    claim = cluster.client.claim(new_id(), **arguments)
    return read_outcome_and_release_claims(cluster, {**claim, "warnings": claim.warnings})


def call_hold_method(cluster, arguments):
    claim = held(cluster, cluster.client.hold(new_id(), **arguments))
    return Outcome([claim.node] if claim.granted else [], claim.warnings)


def call_place_claim_method(cluster, arguments):
    return read_outcome_and_release_claims(
        cluster, cluster.client.place_claim(claim_id=new_id(), **{"task": "", **arguments})
    )


def call_place_method_with_claim(cluster, arguments):
    decision = cluster.client.place(claim=True, **arguments)
    return read_outcome_and_release_claims(cluster, {"claim": decision.claim, "warnings": decision.warnings})


def call_for_each_node(call, cluster, arguments):
    """Runs the adapter `call` once for each node, with that node as its `node` argument, and merges the results.

    The node "nas" is skipped. It accepts only work that explicitly asks for it, and naming the node would count as
    asking.
    """
    nodes = [node for node in LABELS if node != "nas"]
    outcomes = [call(cluster, {**arguments, "node": node}) for node in nodes]
    return Outcome([name for outcome in outcomes for name in outcome.names], outcomes[0].warnings)


def clients():
    """Yields an entry point for each client method that chooses nodes, on the types of client that are tested."""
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
            yield Entry(f"method {method} of {handle}", takes, functools.partial(call_query_method, method, handle))
        explain = functools.partial(call_query_method, "explain", handle)
        yield Entry(f"method explain of {handle}", (*finding, "task"), explain, accepts=lacks_task_or_requirement)
    for handle in ("client", "aio", "embedded"):
        for method, takes in (("reserve", reserving), ("reserve_group", (*reserving, "copies", "strategy"))):
            call = functools.partial(call_reserve_method, method, handle)
            yield Entry(f"method {method} of {handle}", takes, call, needs_amount=True)
    for method, call in (("claim", call_claim_method), ("hold", call_hold_method)):
        on_each = functools.partial(call_for_each_node, call)
        yield Entry(
            f"method {method}", ("require", *AMOUNTS), on_each, needs_amount=True, accepts=lambda it: not it.asks
        )
    for method, call in (("place_claim", call_place_claim_method), ("place with claim", call_place_method_with_claim)):
        yield Entry(f"method {method}", ("require", "options", "task", "policy", *AMOUNTS), call)


# Adapters for the agent's API calls, which are the same over HTTP, and for the command line.


def new_id():
    return secrets.token_hex(8)


def read_outcome_and_release_claims(cluster, response):
    """Returns the chosen nodes and the warnings in an API response, and releases any claims that the call obtained."""
    explanation = response.get("explanation") or {}
    if {"claims", "claim", "granted"}.isdisjoint(response):
        rows = response.get("nodes", explanation.get("chosen", ()))
    else:
        rows = [
            row for row in response.get("claims", [response.get("claim", response)]) if row and row.get("granted", True)
        ]
        for row in rows:
            cluster.client.release(row["claim_id"], node=row["node_id"])
    return Outcome([row["name"] for row in rows], [*response.get("warnings", ()), *explanation.get("hints", ())])


def make_api_call(name, cluster, arguments):
    """Makes the API call `name` on the agent's socket, and returns the chosen nodes and the warnings."""
    args = {"claim_id": new_id(), **arguments} if name == "reserve" else move_copies_to_count_option(arguments)
    if "require" in args:
        args["requirement"] = args.pop("require")
    if name == "place":
        args.setdefault("task", "")
    return read_outcome_and_release_claims(cluster, cluster.client.call(name, args))


def flags_of(cluster, arguments, copies_flag="--copies"):
    """Converts the keyword arguments of a request to the equivalent command-line arguments of `shoal`.

    `copies_flag` is the flag with which the command takes the number of copies.
    """
    words = ["--socket", cluster.client.socket_path]
    for name, value in arguments.items():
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


def run_shoal_command(command, cluster, arguments):
    """Runs a `shoal` command with JSON output, and returns the chosen nodes and the warnings."""
    if command == "place":
        arguments = {"task": "compile", **arguments}
    words = flags_of(cluster, arguments, "--copies" if command.startswith("claim") else "--count")
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        main([*command.split(), "-o", "json", *words])
    response = json.loads(printed.getvalue())
    assert response.get("error", {}).get("kind") in (None, "no-match", "refused"), response
    return read_outcome_and_release_claims(cluster, response)


def can_be_given_as_flags(condition):
    """Returns True if the test condition can be passed to a command as flags.

    A task's own requirement cannot be combined with `--require`, because the flag replaces the requirement in the task
    file. The command line's own tests cover that replacement.
    """
    return is_plain(condition) and condition.way != "the task's beside require"


def can_be_given_to_job(condition):
    """Returns True if a job can be given the test condition: its arguments fit in JSON, and include no `fallbacks`."""
    return is_plain(condition) and "fallbacks" not in condition.given.get("options", ())


def api_and_command_entry_points():
    """Yields an entry point for each API call and each `shoal` command that chooses nodes without running a job."""
    usual = ("options", "copies", *AMOUNTS)
    for name, more in (("find", ("require", "selector")), ("place", ("task", "policy")), ("explain", ("require",))):
        yield Entry(f"call {name}", (*usual, *more), functools.partial(make_api_call, name), accepts=is_plain)
    takes = (*usual, "require", "task", "policy", "node", "strategy")
    yield Entry("call reserve", takes, functools.partial(make_api_call, "reserve"), needs_amount=True, accepts=is_plain)
    for name, more in (("find", ("selector",)), ("place", ("task", "policy", "model")), ("explain lab", ("model",))):
        yield Entry(
            f"command {name}",
            (*usual, "require", *more),
            functools.partial(run_shoal_command, name),
            accepts=can_be_given_as_flags,
        )
    claim = functools.partial(run_shoal_command, "claim --anywhere")
    yield Entry(
        "command claim", (*usual, "require", "model", "strategy"), claim, needs_amount=True, accepts=can_be_given_to_job
    )


# Adapters for submitting jobs and for supervising workers.


class Composed(BaseException):
    """Raised by a mock to abort a job's submission before it needs a job queue or ssh.

    The exception's argument is the `JobSpec` that would have been submitted.
    """


def reserve_nodes_for_job(kind, cluster, request_arguments):
    """Returns the nodes that a job would get, and the warnings, without running the job.

    `kind` is "function submit", "command submit" or "command exec". The submission is intercepted once shoal has built
    the job's specification. The job's resource request is then sent to the agent, as the job queue would send it.
    """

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
        start_job(kind, cluster, request_arguments)
    request = build_reserve_call_arguments(composed.value.args[0], new_id(), [], is_submitted=kind != "command exec")
    return read_outcome_and_release_claims(cluster, cluster.client.call("reserve", request | {"claim_id": new_id()}))


def start_job(kind, cluster, arguments):
    if kind == "function submit":
        submit(["true"], socket_path=cluster.client.socket_path, **arguments)
    else:
        main([kind.split()[1], *flags_of(cluster, arguments), "--", "true"])


def run_supervisor(cluster, arguments):
    """Runs a supervisor with a fake function for starting workers, and returns the nodes that it chooses for them."""
    arguments = dict(arguments)
    count = arguments.pop("copies", 1)
    starts = queue.Queue()
    with cluster.client.supervise(f"w{new_id()}", count=count, start=lambda node, **_: starts.put(node), **arguments):
        nodes = [starts.get(timeout=PATIENCE) for _ in range(count)]
    return Outcome(nodes if all(nodes) else [])


def can_be_supervised(condition):
    """Returns True if the test condition can be tried on a supervisor of workers.

    Some node must satisfy the condition, because a supervisor without a suitable node keeps waiting and gives no
    result.
    """
    return can_be_given_to_job(condition) and condition.can_hold and "same" not in condition.given.get("options", ())


def jobs():
    takes = ("require", "node", "options", "copies", *AMOUNTS)
    for kind in ("function submit", "command submit", "command exec"):
        call = functools.partial(reserve_nodes_for_job, kind)
        yield Entry(kind, (*takes, "model", "strategy"), call, needs_amount=True, accepts=can_be_given_to_job)
    yield Entry("method supervise", takes, run_supervisor, needs_amount=True, accepts=can_be_supervised)


ENTRIES = [*library(), *clients(), *api_and_command_entry_points(), *jobs()]
