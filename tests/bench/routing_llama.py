"""Sends the same conversations through routers to two real llama-servers, of one thread each.

    python tests/bench/routing_llama.py MODEL.gguf shoal EARLIER/bin/shoal

Prints the mean seconds to the first and the last token, and the prompt tokens that the servers computed. In the scene
`unequal`, one server is stopped for four fifths of the time. Take a small model, and a quiet machine with two cores.
"""

import argparse
import asyncio
import contextlib
import json
import random
import signal
import sys
from statistics import fmean
from urllib.request import ProxyHandler, build_opener

from routers import chat, free_ports, leave_the_network, start, start_router

# The share of the time in which one server is stopped; the conversations, their turns, and the words of their first
# message; how many ask at once.
SCENES = {
    "unequal": (0.8, 24, 1, 30, 1),
    "equal": (0, 8, 4, 400, 1),
    "busy": (0, 8, 4, 400, 2),
    "crowded": (0, 8, 4, 400, 4),
}
# The words of a later message. On a CPU, conda-forge's build took as long for 42 further tokens as for the first 330.
LATER_WORDS = 70
# A build with BLAS has threads of its own.
SERVER = ("env", "OMP_NUM_THREADS=1", "MKL_NUM_THREADS=1", "llama-server", "-t", "1", "-np", "8", "-c", "8192")
WORDS = ["red", "fish", "swim", "near", "the", "old", "stone", "while", "birds", "watch", "from", "trees"]


async def throttle(process, share):
    while share:
        process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(0.05 * share)
        process.send_signal(signal.SIGCONT)
        await asyncio.sleep(0.05 * (1 - share))


async def await_health(port):
    for _ in range(600):
        with contextlib.suppress(OSError):
            return build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/health").close()
        await asyncio.sleep(0.1)
    sys.exit("llama-server does not start")


async def measure(model, router, stopped, conversations, turns, words, at_once):
    firsts, lasts, computed, asking = [], [], [], asyncio.Semaphore(at_once)
    rounds = asyncio.Barrier(conversations)

    async def converse(chance, port):
        messages = [{"role": "system", "content": "Be brief."}]
        for turn in range(turns):
            await rounds.wait()  # in a fixed order, eight conversations would keep their servers by taking turns
            await asyncio.sleep(chance.random() / 10)
            text = " ".join(chance.choices(WORDS, k=LATER_WORDS if turn else words))
            messages.append({"role": "user", "content": text})
            async with asking:
                first, last, events = await chat(port, messages, max_tokens=12, ignore_eos=True, temperature=0)
            events = list(map(json.loads, events))
            said = "".join(each["delta"].get("content") or "" for event in events for each in event["choices"])
            messages.append({"role": "assistant", "content": said})
            firsts.append(first)
            lasts.append(last)
            computed.append(events[-1]["timings"]["prompt_n"])

    with contextlib.ExitStack() as stack:
        workers = free_ports(2)
        for port in workers:
            server = start(stack, *SERVER, "-m", model, "--port", str(port))
            await await_health(port)
        (port,) = start_router(stack, router, workers)
        stack.callback(asyncio.create_task(throttle(server, stopped)).cancel)
        await asyncio.gather(*(converse(random.Random(number), port) for number in range(conversations)))
    return fmean(firsts), fmean(lasts), sum(computed)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("routers", nargs="+")
    parser.add_argument("--scenes", nargs="+", default=list(SCENES), choices=list(SCENES))
    options = parser.parse_args()
    leave_the_network()
    print(f"{'scene':8}{'first token':>12}{'last token':>12}{'prompt tokens':>15}  router")
    for scene in options.scenes:
        for router in options.routers:
            first, last, computed = asyncio.run(measure(options.model, router, *SCENES[scene]))
            print(f"{scene:8}{first:12.2f}{last:12.2f}{computed:15}  {router}", flush=True)


if __name__ == "__main__":
    main()
