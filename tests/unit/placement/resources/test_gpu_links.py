"""The choice among the free GPUs of one node."""

import random
from itertools import combinations

import pytest
from shoal.capabilities import DeviceGroup
from shoal.placement.resources.demand import MILLI_PER_UNIT, Demand
from shoal.placement.resources.fit import Shortage, try_allocate
from shoal.placement.resources.fit_texts import allocation_text, shortage_text
from shoal.placement.resources.gpu_links import choose_best_gpus, encode_link_scores, link_score
from shoal.placement.resources.stock import GpuPool, Stock

CARD = DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=81920)
# Eight cards in a cube with two diagonals on top and bottom. A pair that is named twice has two NVLinks.
MESH = "01 02 03 03 04 04 12 12 13 15 15 23 23 26 37 45 46 47 47 56 56 57 67 67"


def links(count, link):
    return encode_link_scores({(high, low): link(high, low) for low, high in combinations(range(count), 2)})


PAIRS = links(4, lambda a, b: 72 * (a // 2 == b // 2))
TREE = links(16, lambda a, b: 24 if a // 2 == b // 2 else 4 if a // 4 == b // 4 else int(a // 8 == b // 8))
CUBE = links(8, lambda high, low: 6 * MESH.count(f"{low}{high}"))


def stock(*cards, text=""):
    return Stock({}, tuple(GpuPool(at, **{"group": CARD, "links": text, **card}) for at, card in enumerate(cards)))


FREE, CLAIMED = {}, {"claimed_milli": MILLI_PER_UNIT}
DESKTOP, JOB, SMALL_JOB = {"foreign_mb": 600}, {"foreign_mb": 7000}, {"foreign_mb": 400, "is_working": True}
SMALL = {"group": DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=24576)}


@pytest.mark.parametrize(
    ("node", "gpus", "said"),
    [
        (stock(CLAIMED, FREE, FREE, FREE, text=PAIRS), 2, "2, 3 (linked by NVLink)"),
        (stock(FREE, FREE, CLAIMED, FREE, text=PAIRS), 1, "3 (keeps the linked GPUs 0, 1 together)"),
        (stock(FREE, FREE, CLAIMED, FREE, text=PAIRS), 0.5, "3 (keeps the linked GPUs 0, 1 together)"),
        (stock(FREE, FREE, JOB, FREE, text=PAIRS), 1, "3 (keeps the linked GPUs 0, 1 together; somebody uses GPU 2)"),
        (stock(DESKTOP, FREE, CLAIMED, FREE, text=PAIRS), 2, "0, 1 (linked by NVLink)"),
        (
            stock(JOB, FREE, CLAIMED, FREE, text=PAIRS),
            2,
            "1, 3 (the best-linked set that is free; somebody uses GPU 0)",
        ),
        (stock(JOB, FREE), 1, "1 (somebody uses GPU 0)"),
        (stock(JOB, FREE), 0.5, "1 (somebody uses GPU 0)"),
        (stock(JOB, FREE), 2, "0, 1"),
        (stock(DESKTOP, FREE), 1, "1"),
        (stock(SMALL_JOB, DESKTOP), 1, "1 (somebody uses GPU 0)"),
        (stock(SMALL | SMALL_JOB, FREE), 1, "1 (somebody uses GPU 0)"),
        (stock(SMALL | DESKTOP, FREE), 1, "0"),
        (stock({"is_exclusive": True}, FREE), 0.5, "1"),
        (stock({"is_exclusive": True}), 0.5, "0 (all of it, because it admits one process only)"),
    ],
)
def test_the_best_linked_gpus_are_allocated_and_the_reason_is_reported(node, gpus, said):
    demand = Demand(gpu_milli=int(gpus * MILLI_PER_UNIT))
    assert allocation_text(demand, try_allocate(node, demand), node).partition("on GPU ")[2] == said


def test_a_gpu_in_exclusive_mode_refuses_a_second_share():
    refusal = try_allocate(stock({"is_exclusive": True, "claimed_milli": 250}), Demand(gpu_milli=250))
    assert isinstance(refusal, Shortage)
    assert "GPU 0 cannot be shared" in shortage_text(refusal)


def test_uniform_gpu_links_are_encoded_as_an_empty_string():
    assert links(8, lambda *_: 6) == ""


@pytest.mark.parametrize(("text", "size"), [(TREE, 16), (CUBE, 8)], ids=["tree", "cube"])
def test_the_chosen_gpus_have_the_highest_link_score_of_any_free_combination(text, size):
    def total(numbers):
        return sum(link_score(text, *pair) for pair in combinations(numbers, 2))

    chance = random.Random(1)
    for _ in range(300):
        free = sorted(chance.sample(range(size), chance.randint(2, min(size, 10))))
        count = chance.randint(2, len(free))
        chosen = [gpu.number for gpu in choose_best_gpus([GpuPool(number, CARD, links=text) for number in free], count)]
        assert total(chosen) == max(map(total, combinations(free, count))), (free, count)
