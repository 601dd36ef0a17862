"""The status page with 1000 nodes in a real browser. The agent's API is real; its view is made up."""

import random
import sys
from pathlib import Path

import attrs
import pytest
import trio
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.placement import NodeState, NodeVitals, View
from shoal.placement.resources.stock import Holder
from shoal.placement.resources.usage import GpuUsage, Usage

sys.path.insert(0, str(Path(__file__).parents[3] / "system"))
from browser import CHROMIUM, Browser

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
# Name, GPUs of a node, and their MiB.
MODELS = (("H100", 8, 81_559), ("H100", 8, 81_559), ("A100", 8, 40_960), ("L40S", 4, 46_068), ("", 0, 0))


def busy_node(node, number):
    chance = random.Random(number)
    model, count, size = MODELS[number % len(MODELS)]
    taken = chance.choice((0, count // 2, count, count, count - 1))
    shares = [1000 if at < taken else chance.choice((0, 0, 0, 500)) for at in range(count)]
    gpus = [
        GpuUsage(at, 0, share, size * share // 1000, 9000 * (not share and chance.random() < 0.05))
        for at, share in enumerate(shares)
    ]
    cpus = sum(shares) * 8 if count else chance.randrange(97) * 1000
    holders = (Holder(f"team{number % 7}", ("cpus",)),) * (cpus > 0)
    labels = {"arch": "amd64", "cpu_count": 96, "ram_mb": 786_432, **({"gpu_name": model} if count else {})}
    devices = [DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=size, count=count)] if count else []
    return attrs.evolve(
        node,
        state=NodeState.DEAD if number % 199 == 0 else NodeState.ALIVE,
        capabilities=NodeCapabilities(labels, devices=devices),
        vitals=NodeVitals(load1_centi=cpus // 12, ram_available_mb=780_000),
        usage=Usage(1, tuple(gpus), (("cpus", cpus), ("memory", cpus * 6)), 0, len(holders), holders=holders),
    )


async def test_status_page_renders_and_filters_1000_nodes_with_few_requests(http_api, backend, make_node, tmp_path):
    nodes = [busy_node(make_node(number), number) for number in range(2, 1001)]
    backend.view = View.of([make_node(1, gpu=False), *nodes], here=backend.node_id)
    backend.other_answers = {"node_id": "", "reserved_mb": 0, "claims": [], "gpus": []}
    living = [node for node in nodes if node.state is NodeState.ALIVE]
    free = sum(not gpu.claimed_milli and not gpu.foreign_mb for node in living for gpu in node.usage.gpus)

    def use(page):
        page.width(1440, 900)
        page.open(f"http://127.0.0.1:{http_api.port}/")
        page.until(f"document.querySelectorAll('.tile > .free').length === {free}")
        assert page.js("document.querySelectorAll('.tile').length") == 1000
        assert page.js("document.querySelector('.total strong').innerText") == f"{free:,}"
        page.js("document.querySelector('.tile').focus()")
        page.press("ArrowDown")
        assert page.js("document.activeElement.offsetLeft === document.querySelector('.tile').offsetLeft")
        assert page.js("document.activeElement.offsetTop > document.querySelector('.tile').offsetTop")
        assert not any(call == "gpus" for _, call, _, _ in backend.asked_nodes)
        page.press("/")
        page.type("n77 h100")
        page.until("document.querySelectorAll('.card').length === 4")
        assert sum(url.endswith("/v1/claims") for url in page.requests) <= 1
        assert page.complaints == []

    page = await trio.to_thread.run_sync(Browser, tmp_path / "profile")
    try:
        await trio.to_thread.run_sync(use, page)
    finally:
        page.close()
