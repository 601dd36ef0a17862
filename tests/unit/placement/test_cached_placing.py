"""Placement caches its work for unchanged nodes. The results must equal those on a new view."""

import random

import attrs
import pytest
from shoal.capabilities import DeviceGroup, parse_requirement
from shoal.placement import Demand, Options, Pick, Policy, Task, View, place
from shoal.placement.resources.packing import PackingScorer
from shoal.placement.resources.usage import GpuUsage, Shape, Usage

PACK = Options(pick=Pick.PACK)
SHARE = Demand(gpu_milli=100)


def with_claims(record, count, shape):
    gpu = GpuUsage(0, 0, claimed_milli=count * shape.gpu_milli)
    usage = Usage(gpus=(gpu,), claims=count, shapes=((shape, count),) if count else ())
    return attrs.evolve(record, usage=usage)


def order(view, task, now):
    decision = place(view, task, policy=Policy.agent, now=now, options=PACK)
    return [node.name for node in decision.ranking.sorted()]


@pytest.fixture
def view(node):
    labels = {"gpu_nvidia": True, "gpu_count": 1}
    devices = [DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=24_000, count=1)]
    return View.of([node(f"n{number}", labels, devices=devices) for number in range(6)])


@pytest.mark.parametrize("seed", range(5))
def test_cached_node_ranking_matches_a_fresh_ranking_after_many_changes(view, now, seed):
    chance = random.Random(seed)
    for _ in range(30):
        shape = Shape(chance.choice([100, 250, 300]), chance.choice([0, 1000, 4000]), chance.choice([0, 8000]), False)
        changed = with_claims(chance.choice(view.records), chance.randrange(4), shape)
        view = view.replace(attrs.evolve(changed, name=f"n{chance.randrange(6)}"))
        demand = Demand(gpu_milli=chance.choice([100, 400]))
        task = Task(demand=demand, requirement=parse_requirement(f"node.name!=n{chance.randrange(2)}"))
        assert order(view, task, now) == order(View.of(map(attrs.evolve, view.records)), task, now) != []


def test_a_claim_on_one_node_recomputes_the_packing_score_of_only_that_node(view, now, monkeypatch):
    shape, task = Shape(100, 0, 0, False), Task(demand=SHARE)
    view = view.replace(with_claims(view.records[0], 4, shape))
    assert len(order(view, task, now)) == 6
    rated, loss = [], PackingScorer.fragmentation_loss
    monkeypatch.setattr(PackingScorer, "fragmentation_loss", lambda *given: rated.append(given) or loss(*given))
    order(view.replace(with_claims(view.records[0], 5, shape)), task, now)
    assert len(rated) == 1


def test_a_requirement_on_the_age_of_a_node_follows_the_clock(view, now):
    task = Task(demand=SHARE, requirement=parse_requirement("node.age<100"))
    assert len(order(view, task, now)) == 6
    assert order(view, task, now + 100) == []
