"""A minimal asyncio actor runtime with stateful actors, of which `test_stateful_actors.py` runs one process per node.

The test runs `stateful_runtime.py NODE SEED` in its temporary folder, and sends JSON requests to the socket
NODE.runtime. The actors save their state with the example class `Store` from the manual. They append their events to
the file `journal`, which the test checks.
"""

import asyncio
import contextlib
import json
import os
import random
import signal
import sqlite3
import sys
import time

from shoal.agent import ShoalError, aio
from store import Replaced, Store, connect

NODE, CHANCE = sys.argv[1], random.Random(" ".join(sys.argv[1:]))
JOURNAL = os.open("journal", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
actors = {}


def note(event, **fields):
    """Appends an event to the journal file that the processes of all nodes share, as one line of JSON."""
    os.write(JOURNAL, json.dumps({"event": event, "at": time.monotonic(), "node": NODE, **fields}).encode() + b"\n")


class Counter:
    """An actor that counts the messages that it handles, one at a time, and saves the count in a shared database.

    `name` is the key of the saved state. Only one actor at a time should use each key.
    """

    def __init__(self, claim_id, name):
        self.store, self.turn = Store(connect("actors.db"), name), asyncio.Lock()
        # Turn off fsync to keep transactions short, so that the test seldom freezes a process while it has the database
        # locked.
        self.store.db.execute("PRAGMA synchronous = OFF")
        self.who = {"actor": claim_id, "state": name, "epoch": self.store.epoch}
        note("opened", **self.who)

    async def ping(self):
        async with self.turn:
            pass

    async def count(self, seconds):
        """Handles one message: sleeps for `seconds`, and then saves the count increased by one.

        The database refuses the write if a newer actor has opened the same state.
        """
        async with self.turn:
            await asyncio.sleep(seconds)
            began, count = time.monotonic(), self.store.state.get("count", 0) + 1
            try:
                self.store.save({"count": count})
            except Replaced:
                note("refused", **self.who)
            else:
                note("saved", began=began, count=count, **self.who)


@contextlib.asynccontextmanager
async def held(shoal, order):
    """Yields the claim, and the function that makes the actor ready. A hidden actor is not listed while it loads."""
    service, labels = order["publish"], order["labels"]
    if "claim" in order and not order["is_hidden"]:
        async with shoal.actor(service, NODE, order["claim"], handover=order["secret"], labels=labels) as actor:
            yield actor.claim, actor.ready
        return

    async def ready(**health):
        name = claim.claim_id
        await stack.enter_async_context(shoal.published(service, name, NODE, claim_id=name, labels=labels, **health))

    if "claim" in order:
        block = shoal.keep([order["claim"]], handover=order["secret"])
    else:
        block = shoal.reserve(node=NODE, wait=10, **order["wanted"])
    async with block as got, contextlib.AsyncExitStack() as stack:
        claim = got[0] if "claim" in order else got
        yield claim, ready


async def live(shoal, order, has_claim):
    async with held(shoal, order) as (claim, ready):
        name, unit = claim.claim_id, "writer" if claim.resources else f"GPU of {NODE}"
        has_claim.set()
        note("took", actor=name, unit=unit)
        try:
            await asyncio.sleep(order["load_s"])
            if order["fate"] == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            if order["fate"] == "failed":
                note("failed", actor=name)
                raise MemoryError
            actors[name] = actor = Counter(name, order["state"] or unit)
            await ready(health=actor.ping, health_time="10m")
            await claim.lost.wait()
            del actors[name]
            await actor.count(CHANCE.uniform(0.3, 1.5))  # the last save, after all accepted messages
        finally:
            note("left", actor=name, unit=unit, grace_left_s=claim.grace_left_s)


async def main():
    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ShoalError, sqlite3.OperationalError):
            request = json.loads(await reader.readline())
            if "publish" in request:
                tasks.add(living := asyncio.create_task(live(shoal, request, holding := asyncio.Event())))
                living.add_done_callback(lambda _: holding.set())
                await holding.wait()
            elif (actor := actors.get(request["to"])) is not None:
                note("accepted", message=request["message"], **actor.who)
                await actor.count(request.get("seconds_of_work") or CHANCE.uniform(0, 0.3))
                note("answered", message=request["message"], **actor.who)

    tasks = set()
    async with aio.Client(f"{NODE}.sock") as shoal:
        server = await asyncio.start_unix_server(serve, f"{NODE}.runtime")
        print("listening", flush=True)
        await server.serve_forever()


asyncio.run(main())
