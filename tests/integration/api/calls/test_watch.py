"""The watch stream over a real socket: snapshot, changes, credit and resync."""

import trio
from shoal.agent.api.calls import watch
from shoal.agent.cluster import subscriptions
from shoal.placement import NodeState


async def test_watch_sends_a_snapshot_followed_by_each_change(connect, backend, make_node):
    async with connect() as wire:
        await wire.send({"id": 7, "call": "watch", "args": {"labels": False}})
        snapshot = await wire.receive()
        assert (snapshot["id"], snapshot["more"], snapshot["ok"]["event"]) == (7, True, "snapshot")
        assert [row["name"] for row in snapshot["ok"]["nodes"]] == ["n1", "n2", "n3"]
        backend.change(make_node(2, state=NodeState.DEAD), "failed")
        change = (await wire.receive())["ok"]
        assert (change["event"], change["node"]["state"], change["at"]) == ("failed", "dead", 1.5)
        assert "labels" not in change["node"]


async def test_a_change_during_the_snapshot_is_not_lost(connect, backend, make_node):
    backend.view = backend.view.of([make_node(number) for number in range(600)], here=backend.node_id)
    async with connect() as wire:
        await wire.send({"id": 7, "call": "watch", "args": {"credit": 1}})
        assert (await wire.receive())["ok"]["partial"] is True
        backend.change(make_node(1, state=NodeState.DEAD), "failed")
        await wire.send({"id": 8, "call": "credit", "args": {"stream": 7, "add": 10}})
        events = [(await wire.receive()) for _ in range(4)]
        assert [event["ok"].get("event") for event in events if event["id"] == 7] == ["snapshot", "snapshot", "failed"]


async def test_watch_sends_load_updates_only_when_vitals_are_requested(connect, backend, make_node):
    async with connect() as wire:
        await wire.send({"id": 1, "call": "watch"}, {"id": 2, "call": "watch", "args": {"vitals": True}})
        await wire.receive()
        await wire.receive()
        backend.change(make_node(2, load=400), "vitals")
        backend.change(make_node(3), "record")
        got = [await wire.receive() for _ in range(3)]
        assert [event["ok"]["event"] for event in got if event["id"] == 1] == ["record"]
        assert [event["ok"]["event"] for event in got if event["id"] == 2] == ["record", "vitals"]


async def test_watcher_that_runs_out_of_credit_gets_one_resync_instead_of_the_backlog(
    connect, backend, make_node, serving
):
    async with connect() as wire:
        await wire.send({"id": 7, "call": "watch", "args": {"credit": 2}})
        await wire.receive()
        await trio.testing.wait_all_tasks_blocked()
        for number in range(subscriptions.MAX_QUEUED_EVENTS + 100):
            backend.change(make_node(2, load=number), "replaced")
            if number < 2:
                await trio.testing.wait_all_tasks_blocked()
        assert (await wire.receive())["ok"]["event"] == "replaced"
        await trio.testing.wait_all_tasks_blocked()
        await wire.send({"id": 8, "call": "credit", "args": {"stream": 7, "add": 100}})
        replies = [await wire.receive() for _ in range(3)]
        events = [reply["ok"] for reply in replies if reply["id"] == 7]
        # The change that already waited for credit is sent first. It is older than the snapshot.
        assert [event["event"] for event in events] == ["replaced", "resync"]
        assert events[-1]["nodes"][1]["vitals"]["load1_centi"] == subscriptions.MAX_QUEUED_EVENTS + 99
        backend.change(make_node(3), "left")
        assert (await wire.receive())["ok"]["event"] == "left"
        assert serving.counters["resync"] == 1


async def test_watcher_that_stops_reading_gets_a_resync_when_it_reads_again(connect, backend, make_node):
    backend.view = backend.view.of([make_node(number) for number in range(250)], here=backend.node_id)
    async with connect() as wire:
        await wire.send({"id": 7, "call": "watch"})
        await wire.receive()
        for round_ in range(40):
            for number in range(250):
                backend.change(make_node(number, load=round_), "replaced")
            await trio.testing.wait_all_tasks_blocked()
        events = []
        while not events or events[-1] != "resync":
            events.append((await wire.receive())["ok"]["event"])
        assert events.count("replaced") < 10_000


async def test_wait_returns_when_enough_nodes_are_alive(connect, backend, make_node):
    async with connect() as wire:
        assert (await wire.ask("wait", {"members": 3}))["ok"] == {"alive": 3, "known": 3}
        await wire.send({"id": 9, "call": "wait", "args": {"members": 2, "requirement": "gpu_vram_mb>=20GB"}})
        await trio.testing.wait_all_tasks_blocked()
        backend.change(make_node(4, vram=8000), "joined")
        backend.change(make_node(5, vram=24564), "joined")
        assert await wire.receive() == {"id": 9, "ok": {"alive": 2, "known": 5}}


async def watched(connect, **args):
    """Starts a watch and returns its first answer."""
    async with connect() as wire:
        await wire.send({"id": 7, "call": "watch", "args": args})
        return (await wire.receive())["ok"]


async def test_a_quiet_watch_gets_bookmarks_if_it_asks_for_them(connect, backend, make_node, monkeypatch):
    monkeypatch.setattr(watch, "BOOKMARK_SECONDS", 0.01)
    async with connect() as marked, connect() as plain:
        await plain.ask("watch")
        token = (await marked.ask("watch", {"bookmarks": True}))["ok"]["token"]
        bookmark = {"event": "bookmark", "isolated": False, "token": token}
        assert (await marked.receive())["ok"] == bookmark
        backend.change(make_node(2, state=NodeState.DEAD), "failed")
        while (event := (await marked.receive())["ok"]) == bookmark:
            pass
        assert event["event"] == (await plain.receive())["ok"]["event"] == "failed"
        assert (await marked.receive())["ok"] == bookmark | {"token": event["token"]}


async def test_a_watch_resumes_by_its_token(connect, backend, make_node):
    token = (await watched(connect))["token"]
    backend.change(make_node(2, state=NodeState.DEAD), "failed")
    async with connect() as wire:
        await wire.send({"id": 7, "call": "watch", "args": {"resume": token, "labels": False}})
        answers = [(await wire.receive())["ok"] for _ in range(2)]
        assert answers[0] == {"event": "resumed", "isolated": False, "token": token}
        assert (answers[1]["event"], answers[1]["node"]["name"]) == ("failed", "n2")
        assert answers[1]["token"] == backend.subscriptions.resume_token != token
        backend.change(make_node(3), "record")
        assert (await wire.receive())["ok"]["event"] == "record"


async def test_resumed_watch_with_vitals_first_gets_the_current_load_of_all_nodes(connect, backend, make_node):
    token = (await watched(connect, vitals=True))["token"]
    backend.change(make_node(2, load=400), "vitals")
    async with connect() as wire:
        await wire.send({"id": 7, "call": "watch", "args": {"resume": token, "vitals": True}})
        answers = [(await wire.receive())["ok"] for _ in range(4)]
        assert [answer["event"] for answer in answers] == ["resumed", "vitals", "vitals", "vitals"]
        assert answers[2]["node"]["vitals"]["load1_centi"] == 400


async def test_a_watch_that_cannot_resume_begins_with_a_resync(connect, backend, make_node):
    token = (await watched(connect))["token"]
    for _ in range(subscriptions.MAX_BACKLOG_EVENTS + 1):
        backend.change(make_node(2))
    for args in ({"resume": token}, {"resume": "of-0"}, {"resume": token, "vitals": True}):
        first = await watched(connect, **args)
        assert (first["event"], len(first["nodes"]), first["token"]) == (
            "resync",
            3,
            backend.subscriptions.resume_token,
        )


async def test_only_the_last_part_of_a_snapshot_has_a_token(connect, backend, make_node):
    backend.view = backend.view.of([make_node(number) for number in range(300)], here=backend.node_id)
    async with connect() as wire:
        await wire.send({"id": 7, "call": "watch"})
        parts = [(await wire.receive())["ok"] for _ in range(2)]
        assert ["token" in part for part in parts] == [False, True]
