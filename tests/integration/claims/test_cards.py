"""Claims on nodes with unequal cards: minor ones, and those that are too old for vLLM."""

import attrs
import pytest
import trio
from shoal.agent.daemon import parts
from shoal.agent.node.record import layers
from shoal.capabilities import DeviceGroup

A100 = DeviceGroup(kind="gpu", vendor="nvidia", model="a100", vram_mb=81920, compute=800)
DISPLAY = DeviceGroup(kind="gpu", vendor="nvidia", model="display", vram_mb=4096, compute=705)
P40 = DeviceGroup(kind="gpu", vendor="nvidia", model="p40", vram_mb=24576, compute=601)
KINDS = {"dgx": (A100, A100, DISPLAY), "old": (P40,), "mixed": (A100, P40)}
MINOR = 2
VLLM = "vllm serve Qwen/Qwen3-1.7B --max-model-len 4096"


@pytest.fixture(autouse=True)
def _unequal_cards(monkeypatch):
    monkeypatch.setattr(layers, "simulated_gpus", lambda labels: KINDS.get(labels.get("kind"), ()))


@pytest.fixture
def _no_gossip_of_claims(monkeypatch):
    monkeypatch.setattr(parts.AgentParts, "publish_usage", lambda *_, **__: None)


async def add(lab, **kinds):
    for name, kind in kinds.items():
        largest = max(card.vram_mb for card in KINDS[kind])
        labels = {"kind": kind, "ram_mb": 65536, "cpu_count": 8, "gpu_vram_max_mb": largest, "tool_vllm": True}
        await lab.add(name, labels=labels | {"gpu_count": len(KINDS[kind])})


async def granted(lab, claim_id, **wanted):
    answer = await lab.call("desk", "reserve", claim_id=claim_id, **{"gpus": 1, **wanted})
    assert answer["ok"], answer["reason"]
    return sorted((claim["name"], *claim["gpus"]) for claim in answer["claims"])


@pytest.mark.usefixtures("_no_gossip_of_claims")
async def test_stale_view_does_not_grant_a_small_gpu_while_a_large_gpu_is_free(open_lab):
    async with open_lab(desk=0) as lab:
        await add(lab, a="dgx", b="dgx")
        await granted(lab, "one", node="a")
        await lab.call("a", "claim", claim_id="unseen", gpus=1)
        assert [await granted(lab, name) for name in ("two", "three")] == [[("b", 0)], [("b", 1)]]
        await lab.call("b", "release", claim_id="three")
        assert await granted(lab, "four") == [("b", 1)]
        assert await granted(lab, "five", node="a") == [("a", MINOR)]


@pytest.mark.usefixtures("_no_gossip_of_claims")
async def test_small_gpu_is_granted_when_the_large_gpus_turn_out_to_be_claimed(open_lab):
    async with open_lab(desk=0) as lab:
        await add(lab, a="dgx")
        await lab.call("a", "claim", claim_id="unseen", gpus=2)
        assert await granted(lab, "one") == [("a", MINOR)]


@pytest.mark.parametrize(("waiters", "copies", "minor"), [(4, 1, 0), (6, 1, 2), (1, 4, 0), (1, 5, 1)])
async def test_waiting_requests_get_the_large_gpus_of_all_nodes_before_any_small_gpu(open_lab, waiters, copies, minor):
    got = []

    async def wait(number):
        got.extend(await granted(lab, f"w{number}", wait_s=True, copies=copies))

    async with open_lab(desk=0) as lab:
        await add(lab, a="dgx", b="dgx")
        await granted(lab, "first", gpus=3, copies=2)
        async with trio.open_nursery() as nursery:
            for number in range(waiters):
                nursery.start_soon(wait, number)
            await lab.until(lambda: len(lab.waiting()) == waiters and all(list(lab.books(n).wait_queue) for n in "ab"))
            nursery.start_soon(lambda: lab.call("a", "release", claim_id=lab.held()["a"][0]))
            await lab.call("b", "release", claim_id=lab.held()["b"][0])
        assert (len(set(got)), sum(gpu == MINOR for _, gpu in got)) == (waiters * copies, minor)


async def test_vllm_gets_an_unsupported_old_gpu_only_as_a_last_resort_or_on_request(open_lab):
    async with open_lab(desk=0) as lab:
        await add(lab, old="old", mixed="mixed")
        task = {"description": VLLM}
        assert await granted(lab, "one", task=task) == [("mixed", 0)]
        assert (await lab.call("desk", "reserve", claim_id="two", task=task))["verdict"] == "busy"
        assert not (await lab.call("desk", "place_claim", claim_id="two", task=task))["ok"]
        assert not lab["desk"].place(VLLM).ok
        assert await granted(lab, "chosen", task=task, requirement="gpu[model=p40]", node="mixed") == [("mixed", 1)]
        only_old = await lab.call("desk", "reserve", claim_id="three", task={"command": VLLM.split()}, node="old")
        assert only_old["ok"]
        assert "vLLM needs compute capability 7.5" in only_old["warnings"][0]


async def test_doctor_suggests_reserving_a_small_gpu_until_it_is_in_reserve_gpus(open_lab):
    async with open_lab() as lab:
        await lab.add("a", labels={"kind": "dgx"})
        await lab.add("b", labels={"kind": "dgx"}, reserve={"gpus": [MINOR]})
        a, b = [[row for row in (await lab.call(n, "doctor"))["findings"] if row["check"] == "gpus"] for n in "ab"]
        assert [row["level"] for row in (*a, *b)] == ["ok", "ok"]
        assert "add 2 to reserve.gpus" in a[0]["what"]
        assert "reserve.gpus" not in b[0]["what"]


async def test_same_gpu_name_rule_is_checked_for_each_gpu_of_a_mixed_node(open_lab, monkeypatch):
    unnamed = layers.expand_gpu_groups
    monkeypatch.setattr(
        layers,
        "expand_gpu_groups",
        lambda *given: tuple(attrs.evolve(it, name=it.group.model) for it in unnamed(*given)),
    )
    same = {"options": {"same": "gpu_name"}}
    async with open_lab(desk=0) as lab:
        for kind in ("old", "mixed"):
            await lab.add(kind, labels={"kind": kind, "ram_mb": 65536, "gpu_name": "p40"})
        for too_much in ({"gpus": 1, "copies": 3}, {"gpus": 2}):
            assert (await lab.call("desk", "reserve", claim_id="big", **too_much, **same))["verdict"] == "infeasible"
        assert await granted(lab, "pair", copies=2, **same) == [("mixed", 1), ("old", 0)]
        assert (await lab.call("desk", "reserve", claim_id="more", gpus=1, **same))["verdict"] == "busy"
