"""The call `usage` and the command `shoal usage`, across several agents."""

import time

import attrs
import pytest
import trio
from shoal.agent.cli import entry as cli
from shoal.agent.node.claims.usage_totals import DAY_SECONDS, ResourceTime


def charge(lab, name, user, days_ago=1):
    """Charges `user` for an hour of half a GPU, 2 CPUs and 4 GiB."""
    start = (time.time() // DAY_SECONDS - days_ago) * DAY_SECONDS
    lab.books(name).usage_meter.read_totals().charge(user, ResourceTime(0.5, 2, 4096), start, start + 3600)


async def shoal_usage(lab, *words):
    return await trio.to_thread.run_sync(cli.main, ["usage", "--socket", str(lab.folder / "a.sock"), *words])


async def test_usage_sums_all_nodes_and_names_a_node_that_has_stopped(open_lab, capsys):
    async with open_lab(a=0, b=1) as lab:
        for name, user, days_ago in (("a", "ann", 1), ("b", "ann", 2), ("b", "bob", 1), ("b", "bob", 20)):
            charge(lab, name, user, days_ago)
        assert await shoal_usage(lab) == 0
        assert [line.split() for line in capsys.readouterr().out.splitlines()] == [
            ["USER", "GPU-HOURS", "CPU-HOURS", "MEMORY-GIB-HOURS"],
            ["ann", "1.00", "4.00", "8.00"],
            ["bob", "0.50", "2.00", "4.00"],
        ]
        assert await shoal_usage(lab, "--since", "30d", "--by", "node", "-o", "csv") == 0
        assert [line.split(",")[:2] for line in capsys.readouterr().out.splitlines()] == [
            ["node", "gpu_seconds"],
            ["a", "1800.0"],
            ["b", "5400.0"],
        ]

        await lab.stop("b")
        assert await shoal_usage(lab, "-o", "name") == 4
        printed = capsys.readouterr()
        assert (printed.out, "no answer from b (" in printed.err) == ("ann\n", True)

        # After its own restart, the agent has the stopped node only in its list of former peers.
        await lab.stop("a")
        await lab.start("a")
        assert [node["name"] for node in (await lab.call("a", "usage"))["unanswered"]] == ["b"]


async def test_node_that_has_left_is_named_after_a_restart_if_it_was_a_member_within_the_period(open_lab):
    async def unanswered(days):
        return [node["name"] for node in (await lab.call("a", "usage", since_s=days * DAY_SECONDS))["unanswered"]]

    async with open_lab(a=0) as lab:
        node_id = (await lab.add("b", node={"leave_on_stop": True})).view.here
        await lab.until(lambda: node_id in lab["a"]._agent.parts.peers.rows)
        await lab.stop("b")
        peers = lab["a"]._agent.parts.peers
        await lab.until(lambda: peers.rows[node_id].state == "left")
        await lab.stop("a")
        await lab.start("a")
        assert await unanswered(7) == ["b"]

        rows = lab["a"]._agent.parts.peers.rows
        rows[node_id] = attrs.evolve(rows[node_id], since=int(time.time()) - 20 * DAY_SECONDS)
        assert (await unanswered(7), await unanswered(30)) == ([], ["b"])
        await lab.call("a", "forget", node="b")
        assert await unanswered(30) == []


async def test_running_claims_count_and_outlive_a_restart(open_lab):
    async with open_lab(a=0, b=1) as lab:
        await lab.call("b", "claim", claim_id="half", gpus=0.5, cpus=2, ttl_s=600)
        await trio.sleep(0.1)
        (running,) = (await lab.call("a", "usage"))["usage"]
        assert running["gpu_seconds"] == pytest.approx(running["cpu_seconds"] / 4, abs=0.002)
        assert running["gpu_seconds"] >= 0.05
        await lab.call("b", "release", claim_id="half")
        before = (await lab.call("a", "usage"))["usage"]
        await lab.stop("b")
        await lab.start("b")
        assert (await lab.call("a", "usage"))["usage"] == before


async def test_rows_that_exceed_one_message_arrive_whole(open_lab):
    async with open_lab(a=0, b=0) as lab:
        users = [f"user-{number:04}" for number in range(1000)]
        for number, user in enumerate(users):
            charge(lab, "b", user, days_ago=1 + number % 5)
        assert [row["user"] for row in (await lab.call("a", "usage"))["usage"]] == users
