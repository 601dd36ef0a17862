"""Measures `place` of a model among many nodes, as a ratio to release 0.2.0 in the same run. Prints JSON.

    python tests/bench/model_placement.py [nodes] [calls]

Each release has a process with the same cluster, and they take turns. One node changes before each call. `median` and
`sum` are ratios of CPU times; the sum includes the first call for each model. `us`: today's median.
"""

import json
import random
import statistics
import subprocess
import sys
import time
from pathlib import Path

import attrs
from shoal.agent.api.answer_forms import without_gc
from shoal.placement import Policy, View, place
from shoal.placement.wire.requests import task_from_map

import placement as nodes

WORDS = {
    "name": "run llama3.1:{}b",
    "ollama": "ollama run llama3.1:{}b",
    "llama_server": "llama-server -m Llama-3.1-{}B-Q4_K_M.gguf",
    "vllm": "vllm serve meta-llama/Llama-3.1-{}B",
}
SIZES = (3, 8, 14, 27, 32, 70, 235, 405)
TURN = 10


def serve(count):
    """Answers each line `STATE KIND` with the times of one turn."""
    chance = random.Random(count)
    idle = nodes.cluster(chance, count)
    for at, record in enumerate(idle):
        labels = {**record.capabilities.labels, "tool_vllm": True}
        idle[at] = attrs.evolve(record, capabilities=type(record.capabilities)(labels, record.capabilities.devices))
    records = {"idle": idle, "busy": [nodes.in_use(chance, record) for record in idle]}
    views = {state: View.of(each) for state, each in records.items()}

    def timed(state, words):
        changed = attrs.evolve(chance.choice(records[state]), vitals=nodes.vitals(chance), vitals_at=nodes.NOW)
        view = views[state] = views[state].replace(changed)
        view.index.candidates("")
        task, start = task_from_map({"description": words}), time.thread_time()
        without_gc(lambda: place(view, task, policy=Policy.agent, now=nodes.NOW))
        return time.thread_time() - start

    for state in records:
        timed(state, "run llama3.1:1b")  # builds what all models share
    for line in sys.stdin:
        state, kind = line.split()
        # Each kind has sizes of its own, so that none finds the work of another in a cache.
        sizes = (chance.choice(SIZES) + list(WORDS).index(kind) / 10 for _ in range(TURN))
        print(json.dumps([timed(state, WORDS[kind].format(size)) for size in sizes]), flush=True)


def main(count=10_000, calls=200):
    sys.path.insert(0, str(Path(__file__).parents[1] / "system"))
    import releases

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    commands = ([*releases.python(each), __file__, "serve", str(count)] for each in (releases.TODAY, "78ccd073"))
    with subprocess.Popen(next(commands), **pipes) as today, subprocess.Popen(next(commands), **pipes) as released:
        for case in (f"{state} {kind}" for state in ("idle", "busy") for kind in WORDS):
            new, old = [], []
            for process, times in [(today, new), (released, old)] * (calls // TURN):
                print(case, file=process.stdin, flush=True)
                times.extend(json.loads(process.stdout.readline()))
            median = statistics.median(new)
            ratios = {"median": round(median / statistics.median(old), 2), "sum": round(sum(new) / sum(old), 2)}
            print(json.dumps({"case": case, **ratios, "us": round(median * 1e6)}), flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        serve(int(sys.argv[2]))
    else:
        main(*map(int, sys.argv[1:]))
