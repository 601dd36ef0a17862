"""Samples of the public attrs classes, and calls of the library that take them. This file runs under each release."""

import importlib

import attrs
from shoal import capabilities as c
from shoal import gossip as g
from shoal import placement as p

_NODE_ID = b"n" * 16
_ADDRESS = ("127.0.0.1", 7001)
_TOKEN = g.Token(purpose=0)
_LABELS = {"cpu_count": 4, "ram_mb": 8192, "tool_git": True, "tool_ollama": True}
_MODEL = p.ResidentModel(name="llama3:1b", engine="ollama")


def public_classes():
    """Returns the attrs classes that the four packages export, by name."""
    packages = [importlib.import_module(f"shoal.{name}") for name in ("agent", "capabilities", "gossip", "placement")]
    exported = [getattr(package, name) for package in packages for name in package.__all__]
    return {kind.__name__: kind for kind in exported if isinstance(kind, type) and attrs.has(kind)}


def _node(name):
    capabilities = c.NodeCapabilities({**_LABELS, "rack": name})
    return p.NodeRecord(node_id=name, name=name, capabilities=capabilities, vitals=p.NodeVitals(ram_available_mb=7000))


def _arguments_of(value):
    return {field.alias: getattr(value, field.name) for field in attrs.fields(type(value)) if field.init}


NODES = [_node("a"), _node("b"), _node("c")]
_WANTED = c.parse_requirement("cpu_count>=2")
_FACTS = p.facts_of(NODES[0], "")
_FAILED = {"scope": p.FailureScope(node="a"), "failure_class": next(iter(p.FailureClass))}

# The arguments of each sample. A class without an entry gets its defaults. A key `Class/variant` adds a sample.
_SAMPLES = {
    **{
        name: {"key": "cuda", "version": "12.1"}
        for name in ("AboveVersion", "BelowVersion", "MaxVersion", "MinVersion")
    },
    **{name: {"key": "rack"} for name in ("HasLabel", "IsFalse", "IsTrue", "LacksLabel")},
    **{name: {"key": "rack", "value": "a"} for name in ("Equals", "NotEquals")},
    **{name: {"key": "cpu_count", "bound": 4} for name in ("MaxInt", "MinInt")},
    **{name: {"key": "rack", "values": ("a", "b")} for name in ("NotOneOf", "OneOf")},
    "AnyOf": {"alternatives": ((c.Equals("rack", "b"),), (c.MinInt("cpu_count", 8),))},
    "Detection": {
        "record": NODES[0].capabilities,
        **{name: {} for name in ("vitals", "sources", "engines", "seconds")},
        "warnings": (),
        "models": (_MODEL,),
    },
    "DeviceGroup": {"kind": "gpu", "vendor": "nvidia", "vram_mb": 8192},
    "Devices": {"kind": "gpu", "where": (c.MinInt("vram_mb", 4096),)},
    "Glob": {"key": "rack", "pattern": "b*"},
    "NodeCapabilities": {"labels": _LABELS},
    "NodeCapabilities/gpu": {"labels": _LABELS, "devices": (c.DeviceGroup(kind="gpu", vram_mb=8192),)},
    "Not": {"term": c.Glob("rack", "a*")},
    "PlacementRequirement/filled": {"constraints": (c.Equals("rack", "b"),)},
    "RequirementWarning": _arguments_of(c.review(c.parse_requirement("cpu_cuont>=2"), [NODES[0].capabilities])[0])
    | {"text": "a typo"},
    "Ask": {"token": _TOKEN, "to": _ADDRESS, "payload": b"", "within": 1.0},
    "Changed": {"node_id": _NODE_ID, "what": next(iter(g.ChangeKind))},
    "Conflict": {"old_node_id": _NODE_ID, "new_node_id": None, "address": _ADDRESS},
    "Identity": {"node_id": _NODE_ID, "generation": 1, "boot_id": b"b" * 8},
    "Isolation": {"isolated": True},
    "KeyRing": {"keys": (b"k" * 32,)},
    "Member": {
        **dict.fromkeys(("address", "vitals", "vitals_at")),
        "node_id": _NODE_ID,
        "generation": 1,
        "incarnation": 0,
        "state": g.State.ALIVE,
        "since": 0.0,
        "sections": {},
        "udp_broken": False,
    },
    "Note": {"event": "member.joined", "fields": {"node": "a"}},
    "Persist": {"identity": g.Identity(node_id=_NODE_ID, generation=1, boot_id=b"b" * 8)},
    "Reachability": {"unreachable": False, "seen": None},
    "Send": {"data": b"", "to": _ADDRESS},
    "Wake": {"token": _TOKEN, "after": 1.0},
    "AntiAffinity": {"label": "rack", "apart_from": ("a", "b")},
    "Demand": {"cpus_milli": 1000},
    "Demand/counter": {"counters": (("licence", 1),), "named_gpus": (0,)},
    "Engines": {"ollama_running": True, "models": (_MODEL,)},
    "Explanation": _arguments_of(p.explain_placement(NODES, p.Task())) | {"lines": (), "eligible": (), "hints": ()},
    "FailureRecord": {**_FAILED, "expires_at": 100.0},
    "Filtered": {"eligible": (_FACTS,), "excluded": ()},
    "Found": {"nodes": tuple(NODES), "matching": 3},
    "Inference": {"task": p.Task(description="fetch")},
    "NodeFacts": {"name": "a", "tools": ("git",)},
    "NodeRecord": {"node_id": "d", "name": "d"},
    "NodeRecord/filled": _arguments_of(_node("d")),
    "Observation": {"scope": p.ObservationScope(node="a"), "observed_at": 1.0},
    "Options/filled": {
        "count": 2,
        "avoid": ("a",),
        "prefer": (p.Preference(requirement=_WANTED),),
        "fallbacks": (_WANTED,),
        "same": ("cpu_count",),
    },
    "Preference": {"requirement": c.parse_requirement("rack=b")},
    "ResidentModel": _arguments_of(_MODEL),
    "Situation": {"task": p.Task(description="fetch"), "now": 0.0},
    "Spread": {"label": "rack", "placed": ("a", "b")},
    "Task": {"description": "fetch", "required_tools": ("git",), "preferred_backends": ("cuda",)},
    "Task/command": {"command": ("ollama", "run", "llama3:1b")},
    "Task/too large": {"command": ("ollama", "run", "llama3:70b")},
    "TurboQuant": {"supported": True, "backends": ("mlx",)},
    "View": _arguments_of(p.View.of(NODES)),
}


def samples():
    """Yields the name, the class and the constructor's arguments of each sample."""
    for name, kind in public_classes().items():
        known = {field.alias for field in attrs.fields(kind)}  # an older release lacks some fields
        variants = [key for key in _SAMPLES if key.startswith(f"{name}/")]
        for key in (name, *variants):
            yield key, kind, {alias: value for alias, value in _SAMPLES.get(key, {}).items() if alias in known}


def _with_node(**fields):
    return {"view": [attrs.evolve(NODES[0], **fields)]}


# For each input of the library: the arguments of `place` that hold a value of that class.
_INPUTS = {
    p.Task: lambda task: {"task": task},
    p.Demand: lambda demand: {"task": p.Task(demand=demand)},
    c.PlacementRequirement: lambda requirement: {"task": p.Task(requirement=requirement)},
    p.Options: lambda options: {"options": options},
    p.Spread: lambda spread: {"options": p.Options(spread=spread)},
    p.AntiAffinity: lambda rule: {"options": p.Options(anti_affinity=rule)},
    p.Preference: lambda preference: {"options": p.Options(prefer=(preference,))},
    p.Policy: lambda policy: {"policy": policy},
    p.FilterPolicy: lambda part: {"policy": p.Policy(filter=part)},
    p.RankPolicy: lambda part: {"policy": p.Policy(rank=part)},
    p.ScorePolicy: lambda part: {"policy": p.Policy(score=part)},
    p.ClusterState: lambda state: {"state": state},
    p.Observation: lambda run: {"state": p.ClusterState(observations=p.Observations([run]))},
    p.FailureRecord: lambda failure: {"state": p.ClusterState(failures=p.Failures([failure]))},
    p.View: lambda view: {"view": view},
    p.NodeRecord: lambda node: {"view": [node]},
    p.NodeVitals: lambda vitals: _with_node(vitals=vitals),
    p.Engines: lambda engines: _with_node(engines=engines),
    c.NodeCapabilities: lambda capabilities: _with_node(capabilities=capabilities),
}


def _names(nodes):
    return [node.name for node in nodes]


def _select(view, task, **others):
    return _names(p.select_best_node(view, p.Situation(task, **others)).chosen)


def _find(view, task, now, options, **_):
    return _names(p.find_suitable_nodes(view, task.requirement or _WANTED, now=now, options=options).nodes)


CALLS = {
    "place": lambda **arguments: _names(p.place(**arguments).chosen),
    "explain_placement": lambda **arguments: _names(p.explain_placement(**arguments).chosen),
    "select_best_node": _select,
    "find_suitable_nodes": _find,
}


def arguments_with(value):
    """Returns the arguments for the `CALLS` that hold this value, or None if the library takes no such value."""
    if isinstance(value, c.Constraint):
        value = c.PlacementRequirement((value,))
    for kind, holding in _INPUTS.items():
        if isinstance(value, kind):
            return {"view": NODES, "task": p.Task(), "options": p.Options(), "now": 0.0, **holding(value)}
    return None
