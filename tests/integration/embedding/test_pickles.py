"""Every public value can be pickled and deep-copied, because actor runtimes send values between processes."""

import copy
import dataclasses
import enum
import importlib
import inspect
import pickle
from collections.abc import Mapping
from types import MappingProxyType

import attrs
import pytest
from shoal import capabilities, gossip, placement
from shoal.agent import AgentThread, AsyncClaim, Client, Config, Job, Node, NotReserved, ShoalError
from shoal.capabilities import DeviceGroup, NodeCapabilities, parse_requirement
from shoal.gossip.values.effects import Purpose
from shoal.gossip.values.errors import GossipError
from shoal.placement import NodeRecord, NodeVitals, Options, PlacementError, Policy, Task, View

MODULES = "agent agent.aio agent.client agent.client.values agent.errors capabilities gossip placement"
# These hold a connection, a thread, a process, a cipher or a running protocol.
NOT_VALUES = """
agent.AgentProcess agent.AgentThread agent.AnyClient agent.AsyncReplica agent.AsyncSupervisor agent.Client
agent.EmbeddedAgent agent.Proxy agent.Replica agent.Supervisor agent.ThreadedAgent agent.aio.Client agent.client.Client
agent.AsyncPool agent.AsyncSlot agent.Pool agent.Slot gossip.Node gossip.Seal
"""
TERMS = """ssd, !spot, has(c), lacks(d), e=1, f!=2, g in (1, 2), h not in (3, 4), i>=1, j<=2, k=x*, (l or m), n!=x*,
gpu[vram_mb>=1], p>=v1.2, q<=v1.2, r>v1.2, s<v1.2"""
WORK = "ollama run llama3:8b"
LABELS = {
    "cpu_count": 8,
    "ram_mb": 65536,
    "tool_ollama": True,
    "gpu_nvidia": True,
    "gpu_count": 1,
    "gpu_vram_mb": 24564,
}
COPIES = {"pickle": lambda value: pickle.loads(pickle.dumps(value)), "deepcopy": copy.deepcopy, "copy": copy.copy}
each_way = pytest.mark.parametrize("copied", COPIES.values(), ids=COPIES)


def public_types():
    types = {}
    for path in MODULES.split():
        module = importlib.import_module(f"shoal.{path}")
        for name in getattr(module, "__all__", dir(module)):
            kind = getattr(module, name)
            if isinstance(kind, type) and kind.__module__.startswith("shoal."):
                types[f"{path}.{name}"] = kind
    return types


def errors_and_enums():
    for kind in public_types().values():
        if issubclass(kind, enum.Enum):
            yield from kind
        elif issubclass(kind, Exception):
            _self, *parameters = inspect.signature(kind.__init__).parameters.values()
            required = [
                each.name for each in parameters if each.default is each.empty and each.kind < each.KEYWORD_ONLY
            ]
            yield kind(*({"node_id": b"id", "column": 1}.get(name, name) for name in required))


def of_gossip():
    token, address = gossip.Token(Purpose.PROBE), ("127.0.0.1", 7931)
    member = gossip.Member(
        node_id=bytes(16), generation=1, incarnation=0, address=address, state=gossip.State.ALIVE, since=0.0,
        sections=MappingProxyType({1: gossip.Section(1, 1, bytes(8), b"payload")}), vitals=gossip.Vitals(),
        vitals_at=0.0, udp_broken=False,
    )  # fmt: skip
    return [
        member, gossip.Ask(token, address, b"", 1.0), gossip.Changed(bytes(16), gossip.ChangeKind.JOINED),
        gossip.Conflict(bytes(16), None, address), gossip.ConnectionRefused(), gossip.Isolation(isolated=True),
        gossip.KeyRing((bytes(32),)), gossip.Left(), gossip.Note("event", {"count": 1}), gossip.ResolveSeeds(),
        gossip.Persist(gossip.Identity(node_id=bytes(16), generation=1, boot_id=bytes(8))), gossip.Settings(),
        gossip.Reachability(unreachable=False, seen=address), gossip.Send(b"", address), gossip.TimedOut(),
        gossip.Wake(token, 1.0),
    ]  # fmt: skip


def node(name, *vram_mb):
    devices = [DeviceGroup(kind="gpu", vendor="nvidia", model="Some Card", vram_mb=each) for each in vram_mb]
    record = NodeCapabilities({**LABELS, "rack": name}, devices)
    return NodeRecord(node_id=name, name=name, capabilities=record, vitals=NodeVitals(ram_available_mb=60000))


def of_libraries():
    """The values have been used, so that their caches are filled."""
    nodes = [node("a", 24564), node("b", 2048, 24564), node("c", 16384), NodeRecord(node_id="d")]
    view, inference, wanted = View.of(nodes), placement.infer_requirements(WORK), parse_requirement(TERMS)
    options = Options(
        avoid=("c",),
        spread=placement.Spread(label="rack"),
        anti_affinity=placement.AntiAffinity(label="rack"),
        prefer=(placement.Preference(requirement=parse_requirement("rack=b")),),
    )
    for among in (view, nodes):
        for task in (inference.task, Task(demand=placement.Demand(gpu_milli=1000)), Task(requirement=wanted)):
            yield placement.place(among, task, policy=Policy.agent, now=0.0, options=options)
            yield placement.select_best_node(among, task)
            yield placement.explain_placement(among, task, node="c")
    yield from (view, inference, wanted, placement.find_suitable_nodes(nodes, "rack"))
    yield from (capabilities.detect(), wanted.check(nodes[0].capabilities))
    yield parse_requirement('a="x", b!="y", c<=int(1), d in ("x"), e not in ("y")')
    yield capabilities.review(parse_requirement("regoin=eu"), [nodes[0].capabilities])
    yield from (placement.AppleModel(), placement.TurboQuant(), placement.History())
    yield placement.Engines(models=(placement.ResidentModel(name="llama3:8b", engine="ollama"),))


def of_agent(shoal):
    shoal.observe("box", WORK, wall_ms=1000)
    shoal.fail("box", "exec-crash", "go build")
    with shoal.reserve(cpus=1) as claim, shoal.published("web", "one", "handle", labels={"a": 1}):
        with pytest.raises(NotReserved) as refusal, shoal.reserve(gpus=9):
            pass
        situation = shoal.situation(WORK)
        yield from (claim, AsyncClaim(claim), refusal.value, shoal.claims(), shoal.gpus(), next(shoal.watch()))
        yield from (shoal.find(), shoal.members(), shoal.show(), shoal.workers("web"), situation)
        yield from (shoal.place(WORK, explain="always"), shoal.explain("gpu_count>=9"))
        yield placement.select_best_node(shoal.find(), situation)


def parts(value):
    """Returns what a program can read of a value; None if `==` compares all of that."""
    if isinstance(value, placement.Decision):
        scores = [value.score(each) for each in value.chosen]
        explained = placement.explain_decision(value)
        return [value.situation, value.chosen, value.eligible, value.filtered, value.decided_by, scores, explained]
    if isinstance(value, View):
        return [value.here, *value]
    if isinstance(value, Exception):
        return [type(value), str(value), value.args, vars(value)]
    if isinstance(value, Node):
        return [value._asdict(), value.capabilities]
    if isinstance(value, Job):
        return [value.id]
    if attrs.has(type(value)):
        given = (getattr(value, field.name) for field in attrs.fields(type(value)) if field.init)
        return [each for each in given if not callable(each)]
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name.lstrip("_"), None) for field in dataclasses.fields(value)]
    if isinstance(value, Mapping):
        return [isinstance(value, MappingProxyType), *value.items()]
    if isinstance(value, list | tuple | placement.Observations | placement.Failures):
        return list(value)
    return None


def contents(value):
    inner = parts(value)
    return value if inner is None else [contents(each) for each in inner]


def with_parts(values, found):
    for value in values:
        if id(value) not in found:
            found[id(value)] = value
            with_parts(parts(value) or (), found)
    return found.values()


@pytest.fixture(scope="module")
def samples(tmp_path_factory):
    path = str(tmp_path_factory.mktemp("pickles") / "s")
    settings = {"node": {"name": "box"}, "gossip": {"bind": "127.0.0.1:0"}, "detect": {"enabled": False}}
    config = Config.of(settings | {"api": {"socket": path}, "labels": LABELS})
    with AgentThread(config) as agent, Client(path) as client, client.replica() as replica:
        answers = [answer for shoal in (client, agent, replica) for answer in of_agent(shoal)]
        job = Job("17", path)
    values = with_parts([config, job, *answers, *of_libraries(), *of_gossip(), *errors_and_enums()], {})
    public = tuple(public_types().values())
    return [*answers, *(value for value in values if isinstance(value, public))]


def test_each_public_type_has_a_pickle_sample_or_is_listed_as_exempt(samples):
    sampled = set(map(type, samples))
    assert {name for name, kind in public_types().items() if kind not in sampled} == set(NOT_VALUES.split())


@each_way
def test_pickled_or_deep_copied_value_has_the_same_contents(samples, copied):
    for value in samples:
        expected = contents(value)
        assert contents(copied(value)) == expected, type(value)


@each_way
def test_a_copied_view_and_situation_choose_the_same_nodes(samples, copied):
    for decision in samples:
        if isinstance(decision, placement.Decision):
            given = View.of(each.record for each in decision.nodes), decision.situation
            again = placement.select_best_node(*map(copied, given))
            assert again.eligible == placement.select_best_node(*given).eligible


@each_way
def test_copied_decision_still_ranks_small_gpus_and_integrated_graphics_last(copied):
    chip = DeviceGroup(kind="gpu", vendor="amd", unified=True, memory_mb=8192)
    graphics = NodeCapabilities({"cpu_count": 8, "ram_mb": 65536, "gpu_display_only": True}, [chip])
    nodes = [attrs.evolve(node("a"), capabilities=graphics), attrs.evolve(node("b", 2048, 24564), gpus_taken=(1,))]
    task = Task(demand=placement.Demand(gpu_milli=1000), avoids_graphics=False)
    decision = placement.place([*nodes, node("c", 24564)], task, options=Options(count=3))
    assert [each.name for each in copied(decision).eligible] == ["c", "b", "a"]
    assert [key.name for key in copied(decision).ranking.keys[:2]] == ["real_gpu", "minor_card"]


@pytest.mark.parametrize("base", [ShoalError, GossipError, PlacementError])
def test_user_subclasses_of_shoal_errors_keep_their_fields_when_deep_copied(base):
    @attrs.define
    class FullError(base):
        node: str

    class LateError(base, TimeoutError):
        pass

    assert copy.deepcopy(FullError("pi")).node == "pi"
    assert str(copy.deepcopy(LateError("too late"))) == "too late"
