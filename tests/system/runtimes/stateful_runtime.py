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
    """Stands in for a stateful actor: it counts its messages, and saves the count in a shared database.

    `name` is the key of the saved state. The tests check that only one actor at a time writes to each key.
    """

    def __init__(self, claim_id, name):
        self.store, self.turn = Store(connect("actors.db"), name), asyncio.Lock()
        # The test freezes processes at random moments, and a frozen process may hold the database lock. Turn off fsync
        # to keep transactions short, which makes that rare.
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
async def hold_claim(shoal, request):
    """Holds the resource claim of a new test actor during the `async with` block.

    Yields the claim, and an async function that marks the actor as ready in service discovery. The client `shoal` has
    three methods for holding a claim, and the test's `request` selects which to exercise:

    - `actor` takes over a claim that the test has made.
    - `keep` does the same, but keeps the actor out of service discovery until it is ready.
    - `reserve` makes a new claim.
    """
    service, labels = request["publish"], request["labels"]
    is_handed_over = "claim" in request
    if is_handed_over and not request["is_hidden"]:
        # `shoal.actor` takes over the claim, and lists the actor in service discovery even before it is ready.
        async with shoal.actor(service, NODE, request["claim"], handover=request["secret"], labels=labels) as actor:
            yield actor.claim, actor.ready
        return

    async def publish_as_ready(**health):
        name = claim.claim_id
        await stack.enter_async_context(shoal.published(service, name, NODE, claim_id=name, labels=labels, **health))

    if is_handed_over:
        claim_context = shoal.keep([request["claim"]], handover=request["secret"])
    else:
        claim_context = shoal.reserve(node=NODE, wait=10, **request["wanted"])
    async with claim_context as claim_or_claims, contextlib.AsyncExitStack() as stack:
        claim = claim_or_claims[0] if is_handed_over else claim_or_claims
        yield claim, publish_as_ready


async def run_actor(shoal, request, has_claim):
    """Runs one test actor, from claiming its resource until it loses the claim.

    Logs when the actor starts and stops using the resource, for the test to check. `shoal` is a client of the local
    agent, and `request` is the test's description of the actor. Sets the event `has_claim` once the claim is held.
    """
    async with hold_claim(shoal, request) as (claim, publish_as_ready):
        name = claim.claim_id
        # Name the claimed resource for the test's log. The test claims either the node's only GPU, or a custom resource
        # called "writer".
        resource = "writer" if claim.resources else f"GPU of {NODE}"
        has_claim.set()
        note("took", actor=name, unit=resource)
        try:
            # Pretend to load a model.
            await asyncio.sleep(request["load_s"])
            inject_load_failure(request["fate"], name)

            # Accept messages until the claim is lost. Messages reach the actor while it is in `actors`.
            state_key = request["state"] or resource
            actor = Counter(name, state_key)
            actors[name] = actor
            await publish_as_ready(health=actor.ping, health_time="10m")
            await claim.lost.wait()
            del actors[name]

            # Save the actor's state one last time. This call queues behind all messages that the actor has accepted.
            await actor.count(CHANCE.uniform(0.3, 1.5))
        finally:
            note("left", actor=name, unit=resource, grace_left_s=claim.grace_left_s)


def inject_load_failure(fate, actor_name):
    """Makes an actor fail if the test asks for it: "killed" kills this whole process, and "failed" raises an error."""
    if fate == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if fate == "failed":
        note("failed", actor=actor_name)
        raise MemoryError


async def main():
    """Serves the test's JSON requests on a Unix socket. A request either starts an actor, or is a message to one."""

    async def start_actor(request):
        """Starts an actor in a background task, and waits until the actor has its claim or the task has ended."""
        has_claim = asyncio.Event()
        task = asyncio.create_task(run_actor(shoal, request, has_claim))
        tasks.add(task)
        task.add_done_callback(lambda _: has_claim.set())
        await has_claim.wait()

    async def handle_connection(reader, writer):
        """Handles one request, and then closes the connection to tell the test that the request is done."""
        with contextlib.closing(writer), contextlib.suppress(ShoalError, sqlite3.OperationalError):
            request = json.loads(await reader.readline())
            if "publish" in request:
                await start_actor(request)
            elif (actor := actors.get(request["to"])) is not None:
                note("accepted", message=request["message"], **actor.who)
                await actor.count(request.get("seconds_of_work") or CHANCE.uniform(0, 0.3))
                note("answered", message=request["message"], **actor.who)

    tasks = set()
    async with aio.Client(f"{NODE}.sock") as shoal:
        server = await asyncio.start_unix_server(handle_connection, f"{NODE}.runtime")
        print("listening", flush=True)
        await server.serve_forever()


asyncio.run(main())
