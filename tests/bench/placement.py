"""Measures placement with 1000 and 10 000 nodes. Prints JSON.

    python tests/bench/placement.py [nodes ...]
    python tests/bench/placement.py --release [nodes] [calls]
    python tests/bench/placement.py --find [nodes] [calls]

Times are in microseconds, as the median of repeated runs. Requirements, tasks and updates differ in each call, so that
no answer comes from a cache. The `repeated` figures ask the same again. Each `need_*` figure is the time of the order
by need as a ratio to that of `banded`, for the same tasks in the same run.

With `--release`, `place` of a model is compared with the last release. Each has a process with the same cluster, and
they take turns. `median` and `sum` are ratios of CPU times; the sum includes the first call for each model.

With `--find`, `find_suitable_nodes` is compared with the last release in the same way. One node changes before each
call, and `update` is the time of that change. The vitals are all `fresh`, or `aged` by a median of 3 minutes.
"""

import gc
import json
import random
import statistics
import subprocess
import sys
import time
import tracemalloc
from pathlib import Path

import attrs
from shoal.agent.queries.gc_pauses import allow_gc_pauses, without_gc
from shoal.capabilities import NodeCapabilities
from shoal.capabilities.requirement.requirement import PlacementRequirement
from shoal.capabilities.values.devices import DeviceGroup
from shoal.placement import (
    ClusterState,
    NodeRecord,
    NodeVitals,
    Options,
    Pick,
    Policy,
    Situation,
    Task,
    View,
    explain_placement,
    facts_of,
    find_suitable_nodes,
    place,
    select_best_node,
)
from shoal.placement.resources.usage import GpuUsage, Usage
from shoal.placement.search.candidates import candidates_of
from shoal.placement.wire.requests import task_from_map

NOW = 1000.0
ROUNDS = 400
# (RAM, CPUs, GPUs, VRAM) of the kinds of machines in the cluster.
KINDS = (
    (16_000, 4, 0, 0),
    (64_000, 16, 0, 0),
    (128_000, 32, 1, 24_564),
    (256_000, 64, 2, 24_564),
    (512_000, 96, 8, 81_920),
)
TOOLS = ("git", "docker", "go", "ollama", "python3", "node", "cargo", "llama_server")
WORDS = {
    "name": "run llama3.1:{}b",
    "ollama": "ollama run llama3.1:{}b",
    "llama_server": "llama-server -m Llama-3.1-{}B-Q4_K_M.gguf",
    "vllm": "vllm serve meta-llama/Llama-3.1-{}B",
}
SIZES = (3, 8, 14, 27, 32, 70, 235, 405)
TURN = 10
FINDS = ("plain first", "plain all", "spread first", "spread all", "update one")


def capabilities(chance, number):
    ram, cpus, gpus, vram = chance.choice(KINDS)
    labels = {
        "arch": chance.choice(("amd64", "amd64", "arm64")),
        "os": "linux",
        "hostname": f"node{number}",
        "kernel": chance.choice(("5.15.0", "6.1.0", "6.8.0")),
        "build": f"4.18.0-{chance.randrange(500)}.{chance.randrange(20)}.el8",
        "cpu_count": cpus,
        "cpu_usable_milli": cpus * 1000,
        "ram_mb": ram - chance.randrange(300),
        "ram_limit_mb": ram - 300,
        "gpu_nvidia": bool(gpus),
        "gpu_count": gpus,
        "disk_root_class": chance.choice(("nvme", "ssd", "hdd")),
        "region": chance.choice(("us", "eu", "asia")),
        "rack": f"r{chance.randrange(200)}",
        **{f"tool_{tool}": True for tool in TOOLS if chance.random() < 0.6},
        **({"gpu_vram_mb": vram} if gpus else {}),
    }
    devices = [DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=vram, count=gpus)] if gpus else []
    return NodeCapabilities(labels, devices)


def vitals(chance):
    return NodeVitals(
        ram_available_mb=chance.randrange(500, 200_000),
        load1_centi=chance.randrange(3000),
        psi_memory_some_avg10_centi=chance.randrange(800),
        reserved_mb=chance.choice((0, 0, 0, 2048)),
    )


def cluster(chance, count):
    return [
        NodeRecord(
            node_id=f"{number:032x}",
            name=f"node{number}",
            capabilities=capabilities(chance, number),
            vitals=vitals(chance),
            vitals_at=NOW - chance.random() * 60,
        )
        for number in range(count)
    ]


def microseconds(calls):
    """Returns the median time of the calls."""
    times = []
    for call in calls:
        start = time.thread_time()
        call()
        times.append((time.thread_time() - start) * 1e6)
    return round(statistics.median(times), 1)


def requirement(chance):
    return (
        PlacementRequirement()
        .is_true("gpu_nvidia")
        .min_int("ram_mb", chance.randrange(16_000, 250_000))
        .equals("region", chance.choice(("us", "eu", "asia")))
    )


def task(chance):
    return Task(
        workload_class=chance.choice(("", "go-build", "docker-build")),
        required_tools=tuple(chance.sample(("git", "docker", "go"), chance.randrange(3))),
        min_free_ram_mb=chance.choice((0, 2048, 8192)),
        preferred_backends=chance.choice(((), ("cuda",), ("mlx", "cuda"))),
        requirement=chance.choice((None, PlacementRequirement().equals("region", "eu"))),
    )


def build_figures(records):
    """Returns milliseconds, and bytes per node, of the index alone and of what the first placement adds to it."""
    gc.collect()
    start = time.thread_time()
    view = View.of(records)
    built = time.thread_time()
    without_gc(lambda: place(view, Task(), now=NOW))
    placed = time.thread_time()
    without_gc(lambda: explain_placement(view, Task(), now=NOW))
    explained = time.thread_time()
    del view
    tracemalloc.start()
    view = View.of(records)
    index, _ = tracemalloc.get_traced_memory()
    for key in ("gpu_nvidia", "ram_mb", "region"):
        find_suitable_nodes(view, PlacementRequirement().has(key), 1, now=NOW)
    facets, _ = tracemalloc.get_traced_memory()
    place(view, Task(), now=NOW)
    candidates, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return {
        "build_ms": round((built - start) * 1e3, 1),
        "first_place_ms": round((placed - built) * 1e3, 1),
        "first_explain_ms": round((explained - placed) * 1e3, 1),
        "index_bytes_per_node": round(index / len(records)),
        "three_facets_bytes_per_node": round((facets - index) / len(records)),
        "candidates_bytes_per_node": round((candidates - facets) / len(records)),
    }


def find_figures(chance, view):
    asked = [requirement(chance) for _ in range(ROUNDS)]
    find_suitable_nodes(view, asked[0], 10, now=NOW)
    same = asked[0]
    rare = PlacementRequirement().equals("rack", "r7").is_true("gpu_nvidia").min_int("ram_mb", 64_000)
    devices = PlacementRequirement().devices("gpu", 2, PlacementRequirement().min_int("vram_mb", 20_000))
    patterned = PlacementRequirement().glob("hostname", "node1*").min_int("ram_mb", 64_000)
    versioned = PlacementRequirement().above_version("build", "4.18.0-372.9").not_one_of("region", ["us"])

    def searched(wanted, now=NOW):
        """Asks a new view each time, because a view keeps its answers."""
        return microseconds([lambda: find_suitable_nodes(View(view.index), wanted, 10, now=now)] * ROUNDS)

    return {
        "find_pattern_us": searched(patterned),
        "find_version_us": searched(versioned),
        "find_new_patterns_us": microseconds(
            lambda one=one: find_suitable_nodes(view, one, 10, now=NOW)
            for one in [PlacementRequirement().glob("hostname", f"node{number}*") for number in range(ROUNDS)]
        ),
        "find_new_versions_us": microseconds(
            lambda one=one: find_suitable_nodes(view, one, 10, now=NOW)
            for one in [PlacementRequirement().max_version("build", f"4.18.0-{number}") for number in range(ROUNDS)]
        ),
        "find_best_10_us": microseconds(lambda one=one: find_suitable_nodes(view, one, 10, now=NOW) for one in asked),
        "find_repeated_us": microseconds([lambda: find_suitable_nodes(view, same, 10, now=NOW)] * ROUNDS),
        "find_after_change_us": searched(same),
        "find_rare_us": searched(rare),
        "find_devices_us": searched(devices),
        "find_partly_stale_us": searched(same, NOW + 90),
    }


def place_figures(chance, view, records):
    tasks = [task(chance) for _ in range(ROUNDS)]
    reserved = {record.node_id: record.reserved for record in records if record.reserved}
    state = ClusterState(reservations=reserved)
    few = ClusterState(reservations=dict(list(reserved.items())[: len(records) // 50]))
    two = Options(pick=Pick.TWO_CHOICES)
    facts = [facts_of(record, "") for record in records]
    place(view, tasks[0], now=NOW)
    return {
        "select_us": microseconds(lambda one=one: place(View(view.index), one, now=NOW) for one in tasks),
        "select_few_reservations_us": microseconds(
            lambda one=one: place(View(view.index), one, few, now=NOW) for one in tasks
        ),
        "select_many_reservations_us": microseconds(
            lambda one=one: place(View(view.index), one, state, now=NOW) for one in tasks
        ),
        "select_two_choices_us": microseconds(
            lambda one=one: place(View(view.index), one, now=NOW, options=two) for one in tasks
        ),
        "select_without_index_us": microseconds(
            lambda one=one: select_best_node(facts, Situation(one, now=NOW)) for one in tasks[:5]
        ),
        "explain_us": microseconds(
            lambda one=one: without_gc(lambda: explain_placement(view, one, now=NOW)) for one in tasks[:5]
        ),
    }


def in_use(chance, record):
    """Returns the record with random claims and foreign use on its GPUs."""
    groups = record.capabilities.devices
    if not groups:
        return record
    size = groups[0].vram_mb
    uses = ((0, 0, 0), (0, 0, 0), (1000, size, 0), (1000, size, 0), (500, size // 2, 0))
    gpus = [GpuUsage(number, 0, *chance.choice(uses)) for number in range(groups[0].count)]
    if chance.random() < 0.2:
        gpus[0] = GpuUsage(0, 0, foreign_mb=chance.randrange(size))
    return attrs.evolve(record, usage=Usage(gpus=tuple(gpus)))


def need_figures(chance, records):
    def words():
        model = f"llama3:{chance.choice((3, 8, 14, 27, 32, 70, 235, 405))}b"
        return task_from_map(
            {"description": f"run {model}", "context_tokens": 1024 * chance.choice((2, 4, 8, 16, 32, 64))}
        )

    def ratio(records, tasks, options=Options(), ask=place, changes=True):  # noqa: B008
        view = View.of(records)
        times = {Policy.banded: [], Policy.agent: []}
        for one in tasks:
            changed = chance.choice(records)
            if changes:
                changed = attrs.evolve(
                    changed, vitals=vitals(chance), usage=changed.usage and in_use(chance, changed).usage
                )
            view = view.replace(attrs.evolve(changed, vitals_at=NOW))
            candidates_of(view)
            # The first call after a change pays for caches that both use.
            for policy, spent in chance.sample(list(times.items()), 2):
                start = time.thread_time()
                without_gc(lambda: ask(view, one, policy=policy, now=NOW, options=options))  # noqa: B023
                spent.append(time.thread_time() - start)
        banded, need = map(statistics.median, times.values())
        return {
            "ratio": round(need / banded, 2),
            "ratio_of_sums": round(sum(times[Policy.agent]) / sum(times[Policy.banded]), 2),
            "us": round(need * 1e6),
            "first_ms": round(times[Policy.agent][0] * 1e3),
        }

    busy = [in_use(chance, record) for record in records]
    idle = NodeVitals(ram_available_mb=100_000, load1_centi=0, psi_memory_some_avg10_centi=0)
    equal = [attrs.evolve(record, vitals=idle, capabilities=records[0].capabilities) for record in records]
    plain, models = [task(chance) for _ in range(ROUNDS)], [words() for _ in range(ROUNDS)]
    return {
        "need_plain": ratio(records, plain),
        "need_plain_two_choices": ratio(records, plain[:50], Options(pick=Pick.TWO_CHOICES)),
        "need_plain_equal_nodes": ratio(equal, [Task()] * 20, changes=False),
        "need_models": ratio(records, models),
        "need_models_busy_gpus": ratio(busy, models),
        "need_explain_plain": ratio(records, plain[:5], ask=explain_placement),
        "need_explain_models": ratio(records, models[:15], ask=explain_placement),
    }


def churn_figures(chance, records):
    """Times the queries of a replica, each directly after the claims and the load of one node have changed."""
    # Imported here, because `--release` also runs this file under a release with other inner modules.
    from shoal.agent.embedding.in_memory import InMemoryQueries
    from shoal.agent.queries.snapshot import Snapshot

    class Queries(InMemoryQueries):
        call = None

        def _snapshot(self):
            return Snapshot(view, NOW, "", ClusterState)

    def after_changes(query):
        nonlocal view
        for record in chance.choices(records, k=50):
            view = view.replace(attrs.evolve(in_use(chance, record), vitals=vitals(chance), vitals_at=NOW))
            yield query

    view, shoal = View.of([in_use(chance, record) for record in records]), Queries()
    queries = {
        "churn_find_best_us": lambda: shoal.find_suitable_nodes("gpu_vram_mb>=8000", 1),
        "churn_find_all_us": lambda: shoal.find_suitable_nodes("gpu_vram_mb>=8000"),
        "churn_find_gpu_us": lambda: shoal.find(limit=1, gpus=1),
        "churn_place_gpu_us": lambda: shoal.place(gpus=1),
    }
    return {name: microseconds(after_changes(query)) for name, query in queries.items()}


def update_figures(chance, view, records):
    held = [view]
    changes = [
        attrs.evolve(records[chance.randrange(len(records))], vitals=vitals(chance), vitals_at=NOW + chance.random())
        for _ in range(ROUNDS)
    ]
    newcomers = [attrs.evolve(records[0], node_id=f"{number:032x}") for number in range(1 << 20, (1 << 20) + 50)]

    def replace(record):
        held[0] = held[0].replace(record)

    return {
        "update_vitals_us": microseconds(lambda one=one: replace(one) for one in changes),
        "join_us": microseconds(lambda one=one: replace(one) for one in newcomers),
    }


def serve(count):
    """Answers each line `STATE KIND` with the times of one turn."""
    chance = random.Random(count)
    idle = cluster(chance, count)
    for at, record in enumerate(idle):
        labels = {**record.capabilities.labels, "tool_vllm": True}
        idle[at] = attrs.evolve(record, capabilities=NodeCapabilities(labels, record.capabilities.devices))
    records = {"idle": idle, "busy": [in_use(chance, record) for record in idle]}
    views = {state: View.of(each) for state, each in records.items()}

    def timed(state, words):
        changed = attrs.evolve(chance.choice(records[state]), vitals=vitals(chance), vitals_at=NOW)
        view = views[state] = views[state].replace(changed)
        candidates_of(view)
        task, start = task_from_map({"description": words}), time.thread_time()
        without_gc(lambda: place(view, task, policy=Policy.agent, now=NOW))
        return time.thread_time() - start

    for state in records:
        timed(state, "run llama3.1:1b")  # builds what all models share
    for line in sys.stdin:
        state, kind = line.split()
        # Each kind has sizes of its own, so that none finds the work of another in a cache.
        sizes = (chance.choice(SIZES) + list(WORDS).index(kind) / 10 for _ in range(TURN))
        print(json.dumps([timed(state, WORDS[kind].format(size)) for size in sizes]), flush=True)


def serve_find(count):
    """Answers each line `AGE ORDER LIMIT` with the times of one turn."""
    chance = random.Random(count)
    records, oldest = cluster(chance, count), {"fresh": 60, "aged": 360}

    def measured(record, age):
        load = attrs.evolve(vitals(chance), cpu_busy_permille=chance.randrange(1001))
        return attrs.evolve(record, vitals=load, vitals_at=NOW - chance.random() * oldest[age])

    views = {age: View.of(measured(record, age) for record in records) for age in oldest}
    wanted = PlacementRequirement().min_int("ram_mb", 4096)

    def timed(age, order, limit):
        changed, start = measured(chance.choice(records), age), time.thread_time()
        views[age] = views[age].replace(changed)
        if order != "update":
            more = {"options": Options(pick=Pick.SPREAD, seed=chance.getrandbits(63))} if order == "spread" else {}
            start = time.thread_time()
            find_suitable_nodes(views[age], wanted, 1 if limit == "first" else None, now=NOW, **more)
        return time.thread_time() - start

    gc.freeze()
    for line in sys.stdin:
        print(json.dumps([timed(*line.split()) for _ in range(TURN)]), flush=True)


def compare_place(count=10_000, calls=200):
    cases = [f"{state} {kind}" for state in ("idle", "busy") for kind in WORDS]
    against_release(["--serve", str(count)], cases, calls)


def compare_find(count=1000, calls=400):
    cases = [f"{age} {kind}" for age in ("fresh", "aged") for kind in FINDS]
    against_release(["--serve-find", str(count)], cases, calls)


def against_release(arguments, cases, calls):
    sys.path.insert(0, str(Path(__file__).parents[1] / "system"))
    import releases

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    commands = ([*releases.python(each), __file__, *arguments] for each in (releases.TODAY, releases.LAST))
    with subprocess.Popen(next(commands), **pipes) as today, subprocess.Popen(next(commands), **pipes) as released:
        for case in cases:
            new, old = [], []
            for process, times in [(today, new), (released, old)] * (calls // TURN):
                print(case, file=process.stdin, flush=True)
                times.extend(json.loads(process.stdout.readline()))
            median = statistics.median(new)
            ratios = {"median": round(median / statistics.median(old), 2), "sum": round(sum(new) / sum(old), 2)}
            print(json.dumps({"case": case, **ratios, "us": round(median * 1e6)}), flush=True)


def main(counts):
    allow_gc_pauses()
    for count in counts:
        chance = random.Random(count)
        records = cluster(chance, count)
        figures = {"nodes": count, **build_figures(records)}
        view = View.of(records)
        figures |= {f"bare_{name}": value for name, value in update_figures(chance, view, records).items()}
        figures |= find_figures(chance, view)
        figures |= place_figures(chance, view, records)
        figures |= need_figures(chance, records)
        figures |= update_figures(chance, view, records)
        figures |= churn_figures(chance, records)
        print(json.dumps(figures))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        serve(int(sys.argv[2]))
    elif sys.argv[1:2] == ["--release"]:
        compare_place(*map(int, sys.argv[2:]))
    elif sys.argv[1:2] == ["--serve-find"]:
        serve_find(int(sys.argv[2]))
    elif sys.argv[1:2] == ["--find"]:
        compare_find(*map(int, sys.argv[2:]))
    else:
        main([int(given) for given in sys.argv[1:]] or [1000, 10_000])
