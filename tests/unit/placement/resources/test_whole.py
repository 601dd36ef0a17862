"""A demand for whole cores or a whole node takes what the node has."""

import pytest
from shoal.capabilities import DeviceGroup
from shoal.placement import Demand
from shoal.placement.resources.fit import Shortage, allocate_copies, demand_fits, try_allocate
from shoal.placement.resources.fit_texts import shortage_text, wanted_and_available
from shoal.placement.resources.stock import GpuPool, Pool, Stock, release_allocation
from shoal.placement.resources.whole import with_spare_gpus_in_use

NVIDIA = DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=24576)
AMD = DeviceGroup(kind="gpu", vendor="amd", vram_mb=16384)
NODE = Stock(
    {"cpus": Pool(16000, 2000), "memory": Pool(65536, 1024, foreign=4096), "matlab": Pool(2)},
    (GpuPool(0, AMD), GpuPool(1, NVIDIA), GpuPool(2, NVIDIA, is_computing=True), GpuPool(3, NVIDIA, is_reserved=True)),
)
WHOLE = Demand(cpus_milli=1000, whole_node=True)
SMALL = Demand(cpus_milli=1), Demand(memory_mb=1), Demand(gpu_milli=1), Demand(counters={"matlab": 1})


@pytest.mark.parametrize(("threads", "cores", "asked", "taken"), [(16, 8, 3, 6), (8, 8, 3, 3), (20, 14, 14, 20)])
def test_whole_cores_take_all_their_threads(threads, cores, asked, taken):
    stock = Stock({"cpus": Pool(threads * 1000)}, threads_per_core=threads / cores)
    demand = Demand(cpus_milli=asked * 1000, whole_cores=True)
    assert try_allocate(stock, demand).sums == (("cpus", taken * 1000),)
    assert allocate_copies(stock.when_idle(), demand, None, 99)[0] == cores // asked
    assert try_allocate(stock, Demand(cpus_milli=(cores + 1) * 1000, whole_cores=True)).is_lasting


@pytest.mark.parametrize("small", SMALL, ids=str)
def test_whole_node_excludes_any_other_claim_in_either_order(small):
    whole = try_allocate(NODE, WHOLE)
    assert not demand_fits(NODE.when_idle().with_allocation(whole), small, None)
    assert release_allocation(NODE.with_allocation(whole), whole) == NODE

    shared = NODE.with_allocation(try_allocate(NODE, small))
    shortage = try_allocate(shared, WHOLE)
    assert (demand_fits(shared, WHOLE, None), shortage.is_lasting) == (False, False)
    assert shortage_text(shortage).startswith("needs the whole node")
    wanted, available = wanted_and_available(shortage, *shortage.pools)
    assert wanted > available


def test_whole_node_must_still_have_the_amounts():
    shortage = try_allocate(NODE, Demand(cpus_milli=15000, whole_node=True))
    assert isinstance(shortage, Shortage)
    assert (shortage.is_lasting, shortage_text(shortage).startswith("CPUs: needs 15, has 14")) == (True, True)


def test_claims_of_another_agent_on_the_machine_count():
    assert not demand_fits(NODE._replace(beside=(("memory", 512),)), WHOLE, None)


@pytest.mark.parametrize(("gpus", "used", "spare"), [(0, (1,), (0, 2)), (1, (0,), (1, 2))])
def test_work_on_a_whole_node_uses_the_gpus_that_it_asked_for_or_else_the_best(gpus, used, spare):
    allocation = try_allocate(NODE, Demand(cpus_milli=1000, gpu_milli=1000 * gpus, whole_node=True))
    allocation = with_spare_gpus_in_use(NODE, allocation)
    assert (allocation.gpus, allocation.spare_gpus) == (used, spare)
