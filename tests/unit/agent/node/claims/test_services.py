"""Supervised workers at their owner: kept room, failed GPUs, and trouble."""

import contextlib
import itertools

import attrs
import pytest
from shoal.agent.node.claims.claim import ClaimDenied, ClaimRequest
from shoal.agent.node.claims.claim_manager import ClaimManager
from shoal.agent.node.claims.permanent_workers import SHUTDOWN_SECONDS
from shoal.agent.node.claims.queue_messages import WaitGroupSummary
from shoal.agent.node.claims.services import (
    BOOT_KEEP_SECONDS,
    EARLY_FAILURE_SECONDS,
    FORGET_FAILURE_SECONDS,
    KEEP_SECONDS,
)
from shoal.agent.node.clock import Clock
from shoal.agent.node.runtime_section import MAX_LABELS, RuntimesPayload
from shoal.agent.node.runtimes import RuntimeRegistry
from shoal.agent.node.state.directory import StateDirectory
from shoal.placement import Demand, NodeRecord
from shoal.placement.index.workers import build_worker_listing
from shoal.placement.nodes.runtimes import Runtime


def published(user="ann", **more):
    return Runtime(name="chat", instance="i", handle="-", user=user, **more)


class Box:
    """A node, in a cluster where ann supervises one worker of chat."""

    def __init__(self, machine, state=None):
        self.machine, self.state, self.now, self._ids = machine, state, 0.0, itertools.count()
        self.supervisors, self.elsewhere, self.troubles = [published(labels={"count": 1})], [], []
        self.boot()

    def boot(self, boot_id="boot"):
        self.claims = ClaimManager(self.state, Clock(lambda: self.now, lambda: self.now, lambda: boot_id), self.machine)
        self.claims.wait_queue.services.list_workers = self._listing
        self.claims.announcer.on_replacements_needed = lambda troubles: setattr(
            self, "troubles", list(troubles.values())
        )

    async def look(self):
        """Does what the agent does every few seconds."""
        await self.claims._permanent_workers.save_if_changed(self.claims.wait_queue.services.permanent_gpu_workers())

    def reboot(self):
        self.supervisors = []
        self.boot(f"boot {next(self._ids)}")
        return self.after(0)

    def _listing(self, name):
        return build_worker_listing(
            [NodeRecord(node_id="n", runtimes=self.elsewhere, supervisors=self.supervisors)], name, 0
        )

    def after(self, seconds):
        self.now += seconds
        self.claims.refresh()
        return self

    @property
    def kept(self):
        return self.claims.announcer.usage.kept

    def request(self, gpus=1, user="ann", worker="chat", **more):
        more |= {"demand": Demand(gpu_milli=round(1000 * gpus), cpus_milli=1000), "grace_s": 30, "ttl": 1e6}
        return ClaimRequest(claim_id=f"c{next(self._ids)}", holder="n", uid=len(user), user=user, worker=worker, **more)

    async def start(self, **asked):
        return (await self.claims.grant_claims([self.request(**asked)]))[0]

    async def serve(self, loads=0, **asked):
        claim = await self.start(**asked)
        self.after(loads).claims.record_published_worker(claim, published(), is_ready=True)
        return self.claims.ledger.get(claim.claim_id)

    async def end(self, claim, *, cancel=False):
        if cancel:
            await self.claims.cancel(claim)
        await self.claims.release(claim.claim_id)

    def wait(self, gpus=1):
        summary = WaitGroupSummary(reserves=1, stamp=self.now, lease=1e6)
        return self.claims.put_ticket(self.request(gpus, "robert", "", ticket="t", wait_group=summary), summary)


@pytest.fixture
def box(machine_with):
    return Box(machine_with(1))


@pytest.mark.parametrize("other", [{"user": "robert"}, {"worker": "embed"}, {"worker": "", "note": "x", "time_s": 1}])
async def test_gpu_of_a_crashed_worker_is_reserved_for_its_replacement(box, other):
    await box.end(await box.serve())
    with pytest.raises(ClaimDenied, match="replacement of the worker chat of ann"):
        await box.start(**other)
    assert not box.wait().grantable
    assert (await box.start(note="another note")).gpus == (0,)


async def test_unnamed_replacement_worker_gets_the_reserved_gpu_if_its_request_is_identical(box):
    await box.end(await box.serve(worker=""))
    with pytest.raises(ClaimDenied):
        await box.start(worker="", gpus=0.5)
    assert await box.start(worker="")


async def test_gpu_reserved_for_replacing_a_crashed_worker_is_freed_after_a_timeout(box):
    await box.end(await box.serve())
    assert not box.after(KEEP_SECONDS - 1).wait().grantable
    assert box.after(1).wait().grantable


@pytest.mark.parametrize(
    ("other", "kept"), [({}, ()), ({"user": "robert"}, (0,)), ({"labels": {"shoal.health": "silent"}}, (0,))]
)
async def test_healthy_replacement_on_another_node_releases_the_reserved_gpu(box, other, kept):
    await box.end(await box.serve())
    box.elsewhere = [published(claim_id="other", **other)]
    assert box.after(1).kept == kept


async def test_gpus_of_two_workers_that_crash_together_both_stay_reserved(machine_with):
    box = Box(machine_with(2))
    workers, box.supervisors = [await box.serve(), await box.serve()], [published(labels={"count": 2})]
    box.elsewhere = [published(claim_id=worker.claim_id) for worker in workers]
    for worker in workers:
        await box.end(worker)
    assert box.kept == (0, 1)


async def test_supervisor_of_another_user_does_not_reserve_a_crashed_workers_gpu(box):
    box.supervisors = [published("robert", labels={"count": 1})]
    await box.end(await box.serve())
    assert not box.kept


async def test_gpu_of_a_worker_stopped_by_a_scale_down_is_not_reserved(box):
    box.supervisors = [published(labels={"count": count, "shoal.revision": n}) for n, count in enumerate((2, 1))]
    box.elsewhere = [published(claim_id="other")]
    await box.end(await box.serve(), cancel=True)
    assert not box.kept


async def test_gpu_stays_reserved_for_the_service_through_rolled_back_updates(box):
    old, supervisors = await box.serve(), box.supervisors
    box.wait()
    for _ in range(2):
        await box.end(old, cancel=True)
        await box.end(await box.after(1).start())
        second, box.supervisors = await box.after(2).start(), []
        await box.end(second)
        assert not box.after(5).wait().grantable
        old, box.supervisors = await box.serve(), supervisors
    await box.end(old)
    assert box.kept, "the first crash of the earlier command is no loop"


@pytest.mark.parametrize(("life", "times"), [(20, 2), (EARLY_FAILURE_SECONDS, 5)])
async def test_gpu_is_reserved_after_infrequent_crashes_but_not_in_a_crash_loop(box, life, times):
    for crash in range(5):
        worker = await box.serve()
        await box.after(life).end(worker)
        assert bool(box.kept) == (crash < times)


async def test_restarting_a_worker_does_not_reserve_its_gpu_past_the_time_limit(box):
    worker = await box.serve(time_s=1000)
    box.wait()
    await box.after(600).end(worker, cancel=True)
    worker = await box.serve(time_s=1000)
    await box.after(600).end(worker, cancel=True)
    assert box.wait().grantable


async def test_replacement_worker_cannot_take_a_second_gpu_reserved_for_a_queued_request(machine_with):
    box = Box(machine_with(2))
    worker = await box.serve(time_s=1000)
    box.wait(gpus=2)
    await box.end(worker)
    with pytest.raises(ClaimDenied, match="robert waits"):
        await box.start(gpus=2)
    assert (await box.start(time_s=2000)).gpus == worker.gpus
    assert box.kept == (1,)


async def test_queued_request_reserves_no_gpu_while_workers_without_a_time_limit_block_it(machine_with):
    box = Box(machine_with(2))
    await box.serve()
    assert "supervised workers without a time limit: chat of ann" in box.wait(gpus=2).reason
    assert not box.kept
    box.supervisors = []
    assert box.after(1).kept == (1,)


async def test_gpu_on_which_a_service_failed_is_temporarily_chosen_last_for_that_service(machine_with):
    box, tried = Box(machine_with(3)), []
    for _ in range(4):
        await box.end(failed := await box.start())
        tried += failed.gpus
    assert tried == [0, 1, 2, 0]
    await box.end(other := await box.start(worker="embed"))
    assert other.gpus == (await box.after(FORGET_FAILURE_SECONDS).start()).gpus == (0,)


@pytest.mark.parametrize(
    ("life", "how", "next_gpu"), [(9, "crash", 1), (9, "cancel", 0), (999, "crash", 0), (999, "hang", 1)]
)
async def test_replacement_worker_gets_another_gpu_after_an_early_crash_or_a_hang(machine_with, life, how, next_gpu):
    box = Box(machine_with(2))
    worker = await box.serve()
    if how == "hang":
        box.claims.record_published_worker(worker, published(labels={"shoal.health": "silent"}), is_ready=False)
    await box.after(life).end(worker, cancel=how != "crash")
    assert (await box.start()).gpus == (next_gpu,)
    assert not box.kept


@pytest.mark.parametrize(("limit", "loads", "near"), [(3600, 300, 2940), (100, 5, 50)])
async def test_worker_near_its_time_limit_is_flagged_for_replacement_until_extended(
    machine_with, tmp_path, limit, loads, near
):
    box = Box(machine_with(1), StateDirectory(tmp_path / "state"))
    worker = await box.serve(loads, time_s=limit)
    box.claims.close()
    box.boot()
    assert box.after(near - loads - 1).troubles == []
    assert box.after(1).troubles == ["time"]
    await box.claims.extend_time_limit(attrs.evolve(worker, time_s=2 * limit, limit_at=worker.limit_at + limit))
    assert box.troubles == []
    box.state.close()


async def test_worker_is_flagged_for_replacement_only_while_its_own_gpu_is_faulty(machine_with):
    box = Box(machine_with(2))
    await box.serve()
    sound = list(box.machine.gpus)
    faulty = [attrs.evolve(gpu, condition=gpu.condition._replace(fault="needs a reset")) for gpu in sound]
    box.machine.gpus = [faulty[0], sound[1]]
    assert box.after(1).troubles == ["gpu"]
    box.machine.gpus = [sound[0], faulty[1]]
    assert box.after(1).troubles == []


@pytest.mark.parametrize(("labels", "shown"), [(1, "gpu"), (MAX_LABELS, None)])
def test_replacement_reason_label_is_omitted_if_the_worker_has_the_maximum_of_labels(labels, shown):
    sections = []
    runtimes = RuntimeRegistry(sections.append)
    runtimes.register(published(claim_id="c", labels={f"k{number}": 1 for number in range(labels)}))
    runtimes.set_replacement_reasons({"c": "gpu"})
    runtimes.set_replacement_reasons({})
    rows = [RuntimesPayload.decode(section).runtimes[0] for section in sections]
    assert [row.labels.get("shoal.trouble") for row in rows] == [None, shown, None]


@pytest.fixture
def stored_box(machine_with, tmp_path):
    with contextlib.closing(StateDirectory(tmp_path / "state")) as state:
        yield Box(machine_with(1), state)


@pytest.mark.parametrize("is_shut_down", [False, True])
async def test_after_a_reboot_a_replacement_worker_gets_the_gpu_before_a_waiting_request(stored_box, is_shut_down):
    box = stored_box
    crashed = await box.serve()
    await box.look()
    await box.end(crashed)
    worker = await box.serve()
    await box.look()
    if is_shut_down:
        box.supervisors = []
        await box.end(worker)
        await box.after(SHUTDOWN_SECONDS - 1).look()
    assert not box.reboot().after(BOOT_KEEP_SECONDS - 1).wait().grantable
    assert (await box.start()).gpus == (0,)


async def test_after_a_reboot_a_reserved_gpu_is_freed_if_no_supervisor_needs_it(stored_box):
    box, supervisors = stored_box, stored_box.supervisors
    await box.serve()
    await box.look()
    assert box.reboot().after(BOOT_KEEP_SECONDS).wait().grantable
    assert box.reboot().kept == (0,)
    box.supervisors, box.elsewhere = supervisors, [published(claim_id="other")]
    assert box.after(1).wait().grantable


@pytest.mark.parametrize("asked", [{"time_s": 3600}, {"user": "robert"}])
async def test_reboot_reserves_no_gpu_for_a_time_limited_or_unsupervised_worker(stored_box, asked):
    await stored_box.serve(**asked)
    await stored_box.look()
    assert stored_box.reboot().wait().grantable


async def test_gpu_of_an_exited_worker_is_not_reserved_after_an_agent_restart(stored_box):
    box = stored_box
    worker = await box.serve()
    await box.look()
    await box.end(worker)
    box.boot()
    assert not box.after(0).kept
    await box.after(SHUTDOWN_SECONDS).look()
    assert not box.reboot().kept
