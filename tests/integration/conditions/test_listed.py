"""A new entry point or option fails here, until `entries` or `ways` covers it, or a list below says why it need not."""

import inspect
import re

import attrs
import shoal.agent.aio
from shoal import placement
from shoal.agent.api.calls import table
from shoal.agent.cli.command import COMMANDS, command_of
from shoal.agent.client import hints
from shoal.agent.jobs.model.options import OPTIONS

from tests.integration.conditions.entries import ENTRIES
from tests.integration.conditions.ways import CONDITIONS

# Anything that takes one of these may choose nodes.
SIGNS = {"task", "situation", "require", "requirement", "selector", "cpus"}

OTHER_ENTRIES = {
    "list or count nodes, and give none any work": """method members, method models, method gpus, method wait,
        call members, call models, call gpus, call capacity, call wait, command models, command wait""",
    "record runs": """method observe, method observe_own, method fail, method override, call observe, call observe_own,
        call fail, call override, library observation_scope_for_requirements, library recording_scope""",
    "rank or measure nodes, and exclude none": """library rank_candidates, library compute_task_fit_score,
        library headroom, library min_free_ram_for_node""",
    "are covered by a method": """call claim, call claim_held, call place_claim, call reserve_held, function supervise,
        command supervise, method pool""",
}
OTHER_OPTIONS = {
    "are other names of covered options": """situation count on resource tool min_free_ram rank file fallback""",
    "order the nodes, and exclude none": """key seed pick sample prefer_local preferred_backends prefers_turboquant
        turboquant wants_gpu score""",
    "are the nodes and their state": "nodes view cluster state now in_flight",
    "shape the answer": """limit cap labels explain review why_not sort columns no_headers slots addresses quiet watch
        output help socket socket_path report on_wait""",
    "are terms of a claim": """claim claim_id id anywhere wait wait_s waited_s ttl ttl_s hold note handover grace
        grace_s graceful job adopt_s attached extendable worker idle_limit_s check""",
    "say how a job or a worker runs": """send fetch
        name cwd env log error_log array each_line distributed start start_time version
        update restart stop_first idle""",
    "are stored with a job, by its table": " ".join(name for name, row in OPTIONS.items() if row.term or row.batch),
    "change how needs are estimated": """workload_class class literally context context_tokens without takes_turns alone
        gpu_memory_shown""",
    "are set only by shoal": """least_speed waking work user reading avoids_graphics is_plain_vllm
        implied_terms features job_user is_worker released whole_cores whole_node""",
    "need nodes in a special state, and have their own tests": "strict time time_s generation gpu named_gpus",
    "are covered by test_refused.py": "skip_unclear",
}


def keywords_of(function):
    names = set()
    for parameter in inspect.signature(function).parameters.values():
        if unpacked := re.fullmatch(r"Unpack\[(\w+)\]", str(parameter.annotation)):
            names |= set(getattr(hints, unpacked[1]).__annotations__)
        elif parameter.kind is not parameter.VAR_KEYWORD:
            names.add(parameter.name)
    return names - {"self"}


def interface():
    """Yields each public function, method, call and command, with the names of its arguments."""
    for kind, package in (("library", placement), ("function", shoal.agent)):
        for name in package.__all__:
            if inspect.isfunction(function := getattr(package, name)):
                yield f"{kind} {name}", keywords_of(function)
    for client in (shoal.agent.Client, shoal.agent.aio.Client, shoal.agent.AgentThread):
        for name, method in inspect.getmembers(client, inspect.isfunction):
            if not name.startswith("_"):
                yield f"method {name}", keywords_of(method)
    for names in table.MODULES.values():
        for name in names:
            yield f"call {name}", {argument.name for argument in table._import_call_handler(name).arguments}
    for name in COMMANDS:
        flags = command_of(name).parser(name)._option_string_actions
        yield f"command {name}", {flag[2:].replace("-", "_") for flag in flags if flag.startswith("--")}


def names_in(value):
    """Yields the keys of a map, or the fields that an object sets, at every level."""
    if isinstance(value, placement.Task | placement.Options | placement.Demand):
        usual = type(value)()
        fields = attrs.asdict(value, recurse=False)
        value = {name: field for name, field in fields.items() if field != getattr(usual, name)}
    if isinstance(value, dict):
        for name, inner in value.items():
            yield name
            yield from names_in(inner)


COVERED = {" ".join(entry.name.split()[:2]) for entry in ENTRIES}


def test_each_entry_point_that_takes_a_condition_is_listed():
    others = {name.strip() for names in OTHER_ENTRIES.values() for name in names.split(",")}
    assert {name for name, arguments in interface() if arguments & SIGNS} == COVERED | others


def test_each_option_of_an_entry_point_is_listed():
    options = {option for name, arguments in interface() if name in COVERED for option in arguments}
    for kind in (placement.Task, placement.Options, placement.Demand):
        options |= set(attrs.fields_dict(kind))
    stated = {name for condition in CONDITIONS for name in names_in(condition.given)}
    unlisted = options - stated - set(" ".join(OTHER_OPTIONS.values()).split())
    assert unlisted == set(), "add a condition to ways.py, or list the option in OTHER_OPTIONS of this file"
