"""An actor runtime with state, whose one actor needs a GPU with 16 GiB, and counts the words that you type.

Run `python troupe.py drive` on one machine, and `python troupe.py host` on the others. Ctrl-D stops the first. A word
may be counted twice if a reply is lost. `store.py` beside this file protects the state with an epoch.

If a machine has several agents, the GPU's owner grants the claim. So `start` looks for a process by the claim's host.
"""

import asyncio
import json
import logging
import secrets
import sys
import tomllib
from contextlib import closing, suppress
from pathlib import Path

from shoal.agent import Config, ShoalError, aio
from shoal.agent.errors import Refused
from store import Replaced, Store, connect

FAILURES = (OSError, ValueError, KeyError, ShoalError)


class Counter:
    def __init__(self, name):
        self.store, self.turn = Store(connect("actors.db"), name), asyncio.Lock()  # one message at a time, in order

    async def count(self, word):
        async with self.turn:
            counts = {**self.store.state, word: self.store.state.get(word, 0) + 1}
            await asyncio.to_thread(self.store.save, counts)
            return counts[word]

    async def ping(self):  # returns after all earlier messages
        async with self.turn:
            pass


async def ask(worker, **message):
    async with asyncio.timeout(5):
        reader, writer = await asyncio.open_connection(*json.loads(worker.handle))
        with closing(writer):
            writer.write(json.dumps(message).encode() + b"\n")
            return json.loads(await reader.readline())


async def drive(shoal, replica):
    async def start(publish, labels, **wanted):  # claims a GPU, and hands the claim to the process on that machine
        secret = secrets.token_hex(16)
        async with shoal.reserve(wait=True, handover=secret, **wanted) as claim:
            near = [it for it in await shoal.workers("troupe") if json.loads(it.handle)[0] == claim.host]
            process = max(near, key=lambda it: it.node_id == claim.node_id)
            await ask(process, spawn=publish, claim=claim, secret=secret, labels=labels)

    async def count(word):
        while True:
            for actor in await replica.workers("counter"):
                with suppress(*FAILURES):
                    return await ask(actor, to=actor.instance, word=word), actor.node
            await asyncio.sleep(0.2)

    wanted = {"require": "runtime(troupe), gpu_vram_mb>=16GiB", "gpus": 1, "grace": 20}
    async with shoal.supervise("counter", count=1, start=start, version="1", **wanted):
        while word := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print(word, *await count(word), flush=True)
    with suppress(Refused):  # another process still supervises
        async with shoal.supervise("counter", count=0):
            pass


async def until_moved(shoal, host, handle):  # as after a new DHCP lease; then nobody can reach the actors
    while True:
        await asyncio.sleep(2)
        with suppress(ShoalError):
            if (new_host := (await shoal.show()).host) and new_host != host:
                for worker in await shoal.workers("counter"):
                    if worker.handle == handle:
                        await shoal.cancel(worker.claim_id)
                return new_host


async def listen(shoal, serve):
    host = (await shoal.show()).host
    while True:
        with closing(await asyncio.start_server(serve, host, 0)) as server:
            handle = json.dumps(server.sockets[0].getsockname()[:2])
            async with shoal.published("troupe", secrets.token_hex(4), handle):
                host = await until_moved(shoal, host, handle)


async def main(role, config):
    actors = {}

    async def live(adopted, handle, spawn, claim, secret, labels) -> None:  # an actor lasts as long as its claim
        try:
            async with shoal.actor(spawn, handle, claim, handover=secret, labels=labels) as actor:
                adopted.set()
                actors[claim["claim_id"]] = counter = await asyncio.to_thread(Counter, spawn)  # may take minutes
                await actor.ready(health=counter.ping)
                await actor.claim.lost.wait()
                del actors[claim["claim_id"]]  # accept no new message, and finish the accepted ones
                await asyncio.wait_for(counter.ping(), actor.claim.grace_left_s)
        except Exception:  # a failed actor must not cancel the others
            logging.getLogger("troupe").exception("an actor has failed")

    async def serve(reader, writer) -> None:
        with closing(writer), suppress(*FAILURES):
            message = json.loads(await reader.readline())
            if "spawn" in message:
                handle = json.dumps(writer.get_extra_info("sockname")[:2])
                tasks.create_task(live(adopted := asyncio.Event(), handle, **message))
                writer.write(json.dumps(await asyncio.wait_for(adopted.wait(), 5)).encode())
                return
            try:
                writer.write(json.dumps(await actors[message["to"]].count(message["word"])).encode())
            except Replaced:
                await shoal.cancel(message["to"])

    async with aio.open_local_agent(config) as shoal, shoal.replica() as replica, asyncio.TaskGroup() as tasks:
        listening = tasks.create_task(listen(shoal, serve))
        if role == "drive":
            await drive(shoal, replica)
            listening.cancel()


config = Config.of(tomllib.loads(Path(sys.argv[2]).read_text())) if sys.argv[2:] else None
asyncio.run(main(sys.argv[1], config))
