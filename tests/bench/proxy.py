"""Measures `shoal proxy` beside direct calls and HAProxy, with one server on loopback as two workers. Prints JSON.

Run: `python tests/bench/proxy.py [REQUESTS [EARLIER/bin/shoal]]`. It exits with 1 if streams are slowed or memory
grows. With an earlier release, it also compares the CPU time for a request.
"""

import asyncio
import contextlib
import json
import multiprocessing
import shutil
import socket
import statistics
import sys
import tempfile
import time
from pathlib import Path

import psutil
import uvloop
from measures import tell
from routers import await_listener, free_ports, start, start_router

STREAMS, PIECES_A_SECOND, STREAM_SECONDS, CALLERS = 64, 50, 4, 16
# Growth that still counts as flat. Over 90 000 requests, a leak of 24 bytes each exceeds it.
FLAT_MIB = 2
HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
PIECE, END = b"c8\r\n" + b"x" * 200 + b"\r\n", b"0\r\n\r\n"
BODY = json.dumps({"model": "chat", "prompt": "x" * 500}).encode()
CHAT = b"/v1/chat/completions"
# What OpenAI's Python client sends, besides the body's length. Parsing them is much of a request's cost.
HEADERS = (
    b"Host: localhost\r\nAccept-Encoding: gzip, deflate\r\nConnection: keep-alive\r\nAccept: application/json\r\n"
    b"Content-Type: application/json\r\nUser-Agent: OpenAI/Python 2.8.0\r\nAuthorization: Bearer none\r\n"
    b"X-Stainless-Lang: python\r\nX-Stainless-Package-Version: 2.8.0\r\nX-Stainless-OS: Linux\r\n"
    b"X-Stainless-Arch: x64\r\nX-Stainless-Runtime: CPython\r\nX-Stainless-Runtime-Version: 3.14.0\r\n"
    b"X-Stainless-Async: false\r\nx-stainless-retry-count: 0\r\nx-stainless-read-timeout: 600\r\n"
)
HAPROXY = """
listen chat
    mode http
    bind 127.0.0.1:{}
    timeout connect 2s
    timeout client 2m
    timeout server 2m
    option http-server-close
    server one 127.0.0.1:{}
"""


async def answer(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
        while True:
            words = (await reader.readuntil(b"\r\n\r\n")).lower().split()
            await reader.readexactly(int(words[words.index(b"content-length:") + 1]))
            path, began = words[1], time.monotonic()
            if path in (b"/short", CHAT):
                writer.write(HEAD + PIECE + END)
                continue
            writer.write(HEAD)
            while path == b"/endless":
                writer.write(PIECE * 300)
                await writer.drain()
            for number in range(PIECES_A_SECOND * STREAM_SECONDS):
                await asyncio.sleep(began + (number + 1) / PIECES_A_SECOND - time.monotonic())
                writer.write(PIECE)
            writer.write(END)


def work(port):
    async def serve():
        await (await asyncio.start_server(answer, "127.0.0.1", port)).serve_forever()

    uvloop.run(serve())


def request(path, body=BODY):
    return b"POST %s HTTP/1.1\r\n%sContent-Length: %d\r\n\r\n%s" % (path, HEADERS, len(body), body)


async def calls(port, path, count, pause_s=0.0, body=BODY):
    """Makes requests on one connection. Returns the seconds to each first byte."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    firsts = []
    with contextlib.closing(writer):
        for _ in range(count):
            began = time.perf_counter()
            writer.write(request(path, body))
            assert await reader.readexactly(12) == HEAD[:12]
            firsts.append(time.perf_counter() - began)
            await reader.readuntil(b"\r\n" + END)
            if pause_s:  # or the next request would also wait for the end of this one
                await asyncio.sleep(pause_s)
    return firsts


async def timed(port, process, path, callers, count, body=BODY):
    """Returns the seconds for `count` requests of each caller, and the CPU seconds of the process."""
    began, used = time.perf_counter(), sum(process.cpu_times()[:2])
    await asyncio.gather(*(calls(port, path, count, body=body) for _ in range(callers)))
    return time.perf_counter() - began, sum(process.cpu_times()[:2]) - used


async def measure(port, process, requests):
    def mib():
        return process.memory_info().rss / 2**20

    first = statistics.median(await calls(port, b"/short", 500, pause_s=0.002))
    streams_s, streams_cpu = await timed(port, process, b"/stream", STREAMS, 1)
    tenth = max(1, requests // CALLERS // 10)
    await timed(port, process, b"/short", CALLERS, tenth)
    warm = mib()
    seconds, cpu = await timed(port, process, b"/short", CALLERS, 9 * tenth)
    after = mib()
    with socket.create_connection(("127.0.0.1", port)) as deaf:
        deaf.sendall(request(b"/endless"))
        await asyncio.sleep(3)
        unread = mib()
    return {
        "first_byte_ms": first * 1e3,
        "streams_s": streams_s,
        "cpu_us_a_piece": streams_cpu * 1e6 / (STREAMS * PIECES_A_SECOND * STREAM_SECONDS),
        "requests_a_second": 9 * tenth * CALLERS / seconds,
        "cpu_us_a_request": cpu * 1e6 / (9 * tenth * CALLERS),
        "mib": after,
        "mib_grown_by_requests": after - warm,
        "mib_grown_by_unread_answer": unread - after,
    }


def ways_to_call(stack, earlier):
    """Returns the port and the process of each way. For direct calls, that is the worker."""
    (direct,) = free_ports(1)
    worker = multiprocessing.get_context("spawn").Process(target=work, args=(direct,), daemon=True)
    worker.start()
    await_listener(socket.AF_INET, ("127.0.0.1", direct))
    ways = {"direct": (direct, worker)}
    for way, router in {"shoal": "shoal", "earlier": earlier}.items():
        if router:
            (ways[way],) = start_router(stack, router, [direct, direct]).items()
    if haproxy := shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy"):
        (theirs,), folder = free_ports(1), Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "haproxy.cfg").write_text(HAPROXY.format(theirs, direct))
        ways["haproxy"] = theirs, start(stack, haproxy, "-n", "400", "-f", folder / "haproxy.cfg")
    else:
        tell("haproxy", "not installed")
    return ways


async def cpu_ratio(ways, turns, turn_bytes, count):
    """Returns the median ratio of shoal's CPU time to the earlier release's for a conversation, from runs by turns."""
    turn = [{"role": role, "content": "a word, " * (turn_bytes // 16)} for role in ("user", "assistant")]
    body, ratios = json.dumps({"messages": turn * turns}).encode(), []
    for _ in range(15):
        used = []
        for port, process in ways["shoal"], ways["earlier"]:
            used.append((await timed(port, psutil.Process(process.pid), CHAT, 4, count, body))[1])
        ratios.append(used[0] / used[1])
    return round(statistics.median(ratios), 3)


def main(requests=100_000, earlier=None):
    figures, ratios, requests = {}, {}, int(requests)
    with contextlib.ExitStack() as stack:
        ways = ways_to_call(stack, earlier)
        for way, (port, process) in ways.items():
            tell("measuring", way)
            await_listener(socket.AF_INET, ("127.0.0.1", port))
            count = requests if way == "shoal" else requests // 10  # only its memory is in question
            own = figures[way] = uvloop.run(measure(port, psutil.Process(process.pid), count))
            own["streams_ratio"] = own["streams_s"] / figures["direct"]["streams_s"]
            own["first_byte_added_ms"] = own["first_byte_ms"] - figures["direct"]["first_byte_ms"]
        for name, sizes in {"8_kib": (4, 2 << 10, 150), "1_mib": (32, 32 << 10, 40)}.items() if earlier else ():
            ratios[f"cpu_ratio_{name}"] = uvloop.run(cpu_ratio(ways, *sizes))
    ours = figures["shoal"]
    musts = {
        "streams_within_1.05": ours["streams_ratio"] <= 1.05,
        "flat_over_requests": ours["mib_grown_by_requests"] <= FLAT_MIB,
        "flat_under_unread_answer": ours["mib_grown_by_unread_answer"] <= FLAT_MIB,
    }
    aims = {"first_byte_within_1_ms": ours["first_byte_added_ms"] <= 1, "within_50_mib": ours["mib"] <= 50}
    half_a_core = {f"{each}s_a_second": round(5e5 / ours[f"cpu_us_a_{each}"]) for each in ("request", "piece")}
    rounded = {way: {name: round(value, 3) for name, value in own.items()} for way, own in figures.items()}
    print(json.dumps({**rounded, **ratios, "musts": musts, "aims": aims, "switch_to_haproxy_at": half_a_core}))
    return not all(musts.values())


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
