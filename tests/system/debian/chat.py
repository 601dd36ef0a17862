"""The service of test_pool_update.py, which fills in `VERSION`, and the guide's `host`.

member     hosts slots. Each counts the messages of its rooms in memory, and saves only when it stops
gateway    passes each request to its room's owner
clients    post to the gateway without retrying, until SIGTERM
"""

import asyncio
import contextlib
import json
import signal
import sys
import time
from pathlib import Path

import aiohttp
from aiohttp import web
from shoal import aio

VERSION = 0
LOAD_SECONDS, ROOMS, STATE = 8, [f"room{number}" for number in range(24)], Path("/srv/chat")
TIMEOUT = aiohttp.ClientTimeout(total=60)

host = None


async def load_model(_gpus):
    await asyncio.to_thread(time.sleep, LOAD_SECONDS)
    return VERSION


def read_state(index):
    path = STATE / f"slot{index}.json"
    return json.loads(path.read_text()) if path.exists() else {}


def save_state(index, state):
    (STATE / f"slot{index}.json").write_text(json.dumps(state))


@contextlib.asynccontextmanager
async def serve(slot, model, state):
    async def post(request):
        room, message = request.match_info["room"], request.match_info["message"]
        await asyncio.sleep(0.02)
        # A request can arrive twice.
        last, count = state.get(room, (None, 0))
        state[room] = message, count + (message != last)
        return web.json_response({"count": state[room][1], "version": model})

    app = web.Application()
    app.router.add_post("/{room}/{message}", post)
    runner = web.AppRunner(app, shutdown_timeout=1)
    await runner.setup()
    try:
        await web.TCPSite(runner, slot.host, 0).start()
        yield f"http://{slot.host}:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def member():
    async with aio.Client() as shoal, shoal.pool("chat", slots=6, run=host, warm=True, grace=60):
        await asyncio.Future()


async def gateway():
    async def post(request):
        async def send(owner):
            async with http.post(owner.handle + request.path, raise_for_status=True) as reply:
                return await reply.json()

        return web.json_response(await pool.call(request.match_info["room"], send))

    app = web.Application()
    app.router.add_post("/{room}/{message}", post)
    async with aio.Client() as shoal, shoal.pool("chat") as pool, aiohttp.ClientSession(timeout=TIMEOUT) as http:
        await (runner := web.AppRunner(app)).setup()
        await web.UnixSite(runner, STATE / "gateway.sock").start()
        await asyncio.Future()


async def clients():
    async def write(room):
        is_last = False
        while not is_last:
            is_last, began = stopping.is_set(), time.monotonic()
            async with http.post(f"http://gateway/{room}/{len(replies[room])}") as reply:
                body = await reply.json() if reply.ok else {}
            replies[room].append({"status": reply.status, "seconds": time.monotonic() - began, **body})
            if len(replies[room]) == 1 and all(replies.values()):
                (STATE / "writing").touch()
            await asyncio.sleep(0.1)

    replies, stopping = {room: [] for room in ROOMS}, asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    while not (STATE / "gateway.sock").exists():  # noqa: ASYNC110 - there is no event
        await asyncio.sleep(0.1)
    connector = aiohttp.UnixConnector(str(STATE / "gateway.sock"))
    async with aiohttp.ClientSession(connector=connector, timeout=TIMEOUT) as http:
        await asyncio.gather(*map(write, ROOMS))
    (STATE / "replies.json").write_text(json.dumps(replies))


asyncio.run({"member": member, "gateway": gateway, "clients": clients}[sys.argv[1]]())
