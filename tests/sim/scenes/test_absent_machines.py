"""Scenes with whole agents, of which some are switched off. `properties/test_switched_off.py` draws such histories."""

import inspect
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
from shoal.agent.cluster.known_peers import MAX_FORMER_ROWS, MAX_SEARCHED_PEERS
from shoal.gossip.values.errors import FrameRefused
from shoal.gossip.values.member import MemberStatus, Rank
from shoal.gossip.wire.keyring import KeyRing
from shoal.gossip.wire.messages import MemberRow, SectionItem
from shoal.gossip.wire.seal import Seal
from sim_machines import DAY, HOUR, MINUTE, PORT, simulate

NEW_KEY = bytes(range(32))


def scene(play):
    """Makes a test of a coroutine function, whose first argument is the lab."""

    def test(**arguments):
        simulate(lambda lab: play(lab, **arguments))

    test.__signature__ = inspect.Signature([*inspect.signature(play).parameters.values()][1:])
    return test


async def pinged(lab, seconds):
    """Returns the host of each datagram that goes to a switched-off machine in this time."""
    lab.unheard.clear()
    await trio.sleep(seconds)
    return [host for host, _ in lab.unheard]


# The search


@pytest.mark.parametrize("days", [0, 3, 30])
@scene
async def test_agent_resumes_pinging_a_departed_machine_when_the_agents_own_address_changes(lab, days):
    desk, box = await lab.add("desk", "box")
    await box.shut_down()
    await lab.skip(days * DAY)
    await desk.restart()
    assert await pinged(lab, 2 * MINUTE) == []
    desk.move("192.0.2.41")
    await trio.sleep(2 * MINUTE)
    assert await pinged(lab, 3 * MINUTE) == 3 * [box.host]
    await box.start()
    await trio.sleep(MINUTE + 5)
    assert desk.cluster() == box.cluster() == [desk, box]


@scene
async def test_an_agent_without_a_key_does_not_ping_a_machine_that_has_left(lab):
    lab.key = None
    desk, _, box = await lab.add("desk", "other", "box")
    await box.shut_down()
    desk.move("192.0.2.41")
    assert box.host not in await pinged(lab, 2 * MINUTE)


@scene
async def test_an_agent_without_a_key_keeps_the_address_of_its_last_peer(lab):
    lab.key = None
    desk, box = await lab.add("desk", "box")
    await box.shut_down()
    await desk.restart()
    assert [*desk.missed().values()] == ["box"]
    assert box.host in await pinged(lab, MINUTE)


@pytest.mark.long
@scene
async def test_fewer_than_half_of_nine_members_keep_pinging_a_long_dead_machine(lab):
    *_, box = await lab.add(*"abcdefghij")
    await box.lose_power()
    await trio.sleep(MINUTE)
    await lab.skip(9 * DAY)
    assert 4 <= len(await pinged(lab, 5 * MINUTE)) <= 22, "all nine would send 45 pings"


@pytest.mark.parametrize("is_power_cut", [False, True])
@scene
async def test_machines_that_all_changed_their_address_rejoin_by_host_name(lab, is_power_cut):
    lab.resolves_names = True
    machines = await lab.add("desk", "box")
    for number, machine in enumerate(machines, 41):
        if is_power_cut:
            await machine.lose_power()
        machine.move(f"192.0.2.{number}")
    for machine in machines:
        if is_power_cut:
            await machine.start()
    await trio.sleep(3 * MINUTE)
    assert machines[0].cluster() == machines


@scene
async def test_many_ipv6_addresses_of_a_name_do_not_hide_its_ipv4_address(lab):
    lab.resolves_names = True
    lab.unused_hosts = [f"2001:db8::{number}" for number in range(1, 7)]
    machines = await lab.add("desk", "box")
    for number, machine in enumerate(machines, 41):
        machine.move(f"192.0.2.{number}")
    hosts = await pinged(lab, 3 * MINUTE)
    assert machines[0].cluster() == machines
    assert {host for host in hosts if ":" in host} == set(lab.unused_hosts[:4])


@scene
async def test_agent_looks_up_peer_host_names_only_when_alone_at_a_new_address(lab):
    desk, box = await lab.add("desk", "box")
    await box.lose_power()
    await trio.sleep(2 * MINUTE)
    assert lab.lookups == []
    desk.move("192.0.2.41")
    await trio.sleep(1)
    assert lab.lookups == ["box"]
    await trio.sleep(30 * MINUTE)
    assert len(lab.lookups) == 6
    await lab.add("other")
    desk.move("192.0.2.42")
    await trio.sleep(MINUTE)
    assert len(lab.lookups) == 6


# Rotations


@scene
async def test_a_key_rotation_waits_for_an_absent_machine_until_it_returns(lab):
    desk, box = await lab.add("desk", "box")
    await box.shut_down()
    await desk.shut_down()
    await lab.skip(21 * DAY)  # a holiday does not use up the week
    await box.start()
    assert await box.rotate(NEW_KEY) == (["desk"], [])
    await desk.start()
    await trio.sleep(MINUTE + 5)
    assert await box.rotate(NEW_KEY) == ([], [])


@scene
async def test_machine_locked_out_by_a_key_rotation_is_reported_and_rejoins_with_the_new_key(lab):
    desk, box = await lab.add("desk", "box")
    await box.shut_down()
    await lab.skip(3 * DAY)
    assert await desk.rotate(NEW_KEY) == ([], ["box"])
    desk.move("192.0.2.41")
    assert await pinged(lab, MINUTE)
    for _, datagram in lab.unheard:
        with pytest.raises(FrameRefused):
            Seal(KeyRing.of([box.key]), desk.agent.handle.status()["cluster"], lab.rng).unwrap(datagram)
    box.key = NEW_KEY
    await box.start()
    await trio.sleep(MINUTE + 5)
    assert desk.cluster() == [desk, box]


@scene
async def test_machine_restarted_with_a_different_key_does_not_rejoin_its_old_cluster(lab):
    desk, box = await lab.add("desk", "box")
    box.key = NEW_KEY
    await box.restart()
    await trio.sleep(2 * MINUTE)
    assert desk.cluster() == [desk]


@scene
async def test_a_key_rotation_lists_a_locked_out_machine_by_address_if_its_name_is_unknown(lab):
    _, box = await lab.add("desk", "box")
    await box.shut_down()
    (new,) = await lab.add("new")
    assert await new.rotate(NEW_KEY) == ([], [f"{box.host}:{PORT}"])


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("host", "awaited"), [("192.0.2.2", []), ("192.0.2.42", ["box"])])
@scene
async def test_reinstalled_machine_supersedes_its_old_node_id_only_at_the_same_address(lab, restarts, host, awaited):
    desk, box = await lab.add("desk", "box")
    await box.shut_down()
    if restarts:
        await desk.restart()
    shutil.rmtree(box.state)
    box.move(host)
    await box.start()
    await trio.sleep(10)
    assert await desk.rotate(NEW_KEY) == (awaited, [])


# The rows


@scene
async def test_an_agent_that_was_alone_for_hours_still_remembers_a_dead_machine(lab):
    desk, other, box = await lab.add("desk", "other", "box")
    await other.lose_power()
    await box.lose_power()
    await trio.sleep(MINUTE)
    await lab.skip(2 * HOUR)
    await other.start()
    await trio.sleep(MINUTE)
    for field in ("missed", "long_dead"):  # only the second allows others to take over its jobs
        assert [peer["name"] for peer in desk.agent.handle.status()[field]] == ["box"]
        assert await desk.rotate(NEW_KEY) == (["box"], [])
        await lab.skip(DAY)


@scene
async def test_agent_restarts_do_not_extend_the_one_week_wait_for_a_dead_machine(lab):
    desk, sold = await lab.add("desk", "sold")
    await sold.lose_power()
    for missed in (["sold"], ["sold"], []):
        await desk.restart()
        assert [*desk.missed().values()] == missed
        await lab.skip(5 * DAY)
    assert await desk.rotate(NEW_KEY) == ([], ["sold"])


@scene
async def test_forgotten_peer_stays_forgotten_after_a_power_cut(lab):
    desk, sold = await lab.add("desk", "sold")
    await sold.shut_down()
    await desk.call("forget", node="sold")
    await desk.lose_power()
    await desk.start()
    assert await desk.rotate(NEW_KEY) == ([], [])


@pytest.mark.parametrize("state", ["dead", "long dead", "missed by one", "missed by all"])
@scene
async def test_forget_removes_a_node_from_the_stored_peers_of_all_agents_within_seconds(lab, state):
    desk, other, sold = await lab.add("desk", "other", "sold")
    await sold.lose_power()
    await trio.sleep(MINUTE)
    if state == "long dead":
        await lab.skip(3 * DAY)
    if state.startswith("missed"):
        await other.shut_down()
        if state == "missed by all":
            await desk.restart()
        await other.start()
    await trio.sleep(2 * MINUTE + 15)
    assert "sold" in other.stored()
    await desk.call("forget", node="sold")
    await trio.sleep(8)
    assert "sold" not in desk.stored() + other.stored()
    assert await pinged(lab, MINUTE) == []


@pytest.mark.parametrize("seconds", [DAY + 10, 3 * DAY])
@scene
async def test_key_rotation_does_not_wait_for_a_machine_that_left_over_a_day_ago(lab, seconds):
    _, laptop, box = await lab.add("desk", "laptop", "box")
    await laptop.shut_down()
    await box.shut_down()
    await lab.skip(seconds)
    await laptop.start()
    await trio.sleep(10)
    assert await laptop.rotate(NEW_KEY) == ([], ["box"])


@scene
async def test_absent_machines_can_be_queried_from_another_thread(lab):
    desk, dead, left = await lab.add("desk", "dead", "left")
    await dead.lose_power()
    await left.shut_down()
    await trio.sleep(MINUTE)
    await lab.skip(3 * DAY)
    with ThreadPoolExecutor() as thread:
        assert thread.submit(desk.missed).result() == {dead.node_id: "dead"}
        assert thread.submit(desk.agent.parts.keys.reports.not_awaited).result() == ["left"]


async def come_and_go(desk, sections, numbers, end):
    """Tells an agent of cloud machines that join, and end some seconds later."""
    driver = desk.agent.parts.driver
    for rank in (Rank.ALIVE, end):
        for number in numbers:
            node_id, now = number.to_bytes(16), trio.current_time()
            generation = max(section.generation for section in sections.values())
            claim = MemberStatus(node_id, generation, 0, rank, (f"198.18.{number // 250}.{number % 250 + 1}", PORT))
            driver.node._parts.member_updater.merge_row(MemberRow(claim), node_id, now)
            for kind, section in sections.items():
                driver.node._parts.sections.merge_section(SectionItem(node_id, kind, section), now, relay=False)
            driver.execute(driver.node._core.take_effects())
        await trio.sleep(3)


@pytest.mark.long
@scene
async def test_stored_peers_disk_writes_and_pings_stay_bounded_when_5000_machines_come_and_go(lab):
    desk, spot = await lab.add("desk", "spot")
    sections, writes = spot.agent.parts.node.me.sections, desk.agent.parts.state.write_counts
    await spot.shut_down()
    met = set()
    for batch in range(20):
        await come_and_go(desk, sections, range(250 * batch + 1, 250 * batch + 251), (Rank.LEFT, Rank.DEAD)[batch % 2])
        met |= desk.agent.parts.peers.rows.keys()
        await lab.skip(HOUR if batch >= 14 else 2 * DAY)
        assert len(desk.stored()) < 400_000
    assert len(met) == 5001

    dead, before = [*desk.members("dead")], writes.total()
    assert len(dead) >= 500
    for node_id in dead:  # as `forget --all-dead` does
        await desk.call("forget", node=node_id)
        await trio.sleep(0.002)
    await trio.sleep(5)
    assert writes.total() - before <= 3
    assert not any(node_id in desk.stored() for node_id in dead)

    await lab.skip(9 * DAY)
    desk.move("192.0.2.41")
    await desk.restart()
    await trio.sleep(2 * MINUTE)
    assert len(desk.agent.parts.peers.rows) == MAX_FORMER_ROWS
    assert len(desk.stored()) < 20_000
    assert len(await pinged(lab, 3 * MINUTE)) == 3 * MAX_SEARCHED_PEERS
