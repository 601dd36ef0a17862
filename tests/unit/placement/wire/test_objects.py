"""An agent reads from a client's request the same task, options and policy that the program has passed."""

import attrs
import pytest
from shoal.agent.client.library_values import convert_placement_arguments
from shoal.agent.client.requests import to_plain_value
from shoal.agent.errors import BadArgument
from shoal.capabilities import parse_requirement
from shoal.placement import (
    AntiAffinity,
    Demand,
    FilterPolicy,
    Inference,
    Options,
    Pick,
    Policy,
    Preference,
    RankPolicy,
    ScorePolicy,
    Spread,
    Task,
    infer_requirements,
)
from shoal.placement.models.name_parser import model_from_name
from shoal.placement.wire.demands import DEMAND_ARGUMENT_CHECKS, demand_from_arguments
from shoal.placement.wire.requests import options_from_map, policy_from_map, task_from_map

ZONE = parse_requirement("zone=b")
READERS = {"task": task_from_map, "options": options_from_map, "policy": policy_from_map}
MODEL = model_from_name("llama3:8b")


def sent(name, value):
    return to_plain_value(convert_placement_arguments({name: value}))


@pytest.mark.parametrize(
    "value",
    [
        Task(),
        Task(description="go build", requirement=ZONE, memory_request_mb=5, model=MODEL),
        infer_requirements("run a 70b model with 128k on mlx and ollama").task,
        Options(),
        Options(count=2, strict=True, avoid=("a",), seed=3, pick=Pick.PACK, time_s=5.0, fallbacks=(ZONE,)),
        Options(key="k", spread=Spread(label="zone", placed=("a",)), anti_affinity=AntiAffinity(label="rack")),
        Options(prefer=(Preference(requirement=ZONE, weight=-2),), prefer_local=0),
        Policy.agent,
        Policy.banded,
        Policy.contract,
        Policy(filter=FilterPolicy(battery_guard=False), score=ScorePolicy.documented, rank=RankPolicy(warmth=False)),
    ],
)
def test_tasks_options_and_policies_round_trip_through_a_request(value):
    name = type(value).__name__.lower()
    assert READERS[name](sent(name, value)[name]) == value


@pytest.mark.parametrize(
    "demand",
    [
        Demand(cpus_milli=1001, memory_mb=8, gpu_milli=333, gpu_memory_mb=24576, counters={"licences": 2}),
        demand_from_arguments({"gpu_memory": DEMAND_ARGUMENT_CHECKS["gpu_memory"]("24G")}),
    ],
)
def test_a_tasks_demand_round_trips_as_separate_request_arguments(demand):
    arguments = sent("task", Task(demand=demand))
    assert arguments.pop("task") == {"infer": False}
    assert (
        demand_from_arguments({name: DEMAND_ARGUMENT_CHECKS[name](value) for name, value in arguments.items()})
        == demand
    )


@pytest.mark.parametrize(
    ("value", "path"),
    [
        (Task(wants_gpu=False), "task.wants_gpu"),
        (Inference(Task(work="mine")), "task.work"),
        (Task(demand=Demand(gpu_milli=1000, named_gpus=[0])), "task.demand.named_gpus"),
        (Task(model=attrs.evolve(MODEL, parallel=4)), "task.model.parallel"),
        ({"demand": {"ttl_s": 1}}, "task.demand.ttl_s"),
        (Options(sample=4), "options.sample"),
        (Policy(rank=RankPolicy(band_mb=512)), "policy.rank.band_mb"),
        (Policy(rank=RankPolicy(by_score=True)), "policy.rank.band_mb"),
        (Policy.agent, "options"),
    ],
)
def test_a_field_that_a_request_cannot_carry_is_refused_with_its_path(value, path):
    with pytest.raises(BadArgument) as refusal:
        sent(path.partition(".")[0], value)
    assert refusal.value.details["path"] == path


def test_an_inferred_task_is_sent_as_its_description_plus_only_the_callers_changes():
    text = "ollama run llama3:8b"
    assert sent("task", infer_requirements(text))["task"] == {"description": text}
    classified = infer_requirements(text, lambda _: "go-build")
    changed = Inference(attrs.evolve(classified.task, requirement=ZONE))
    assert sent("task", changed)["task"] == {"description": text, "workload_class": "go-build", "requirement": "zone=b"}
