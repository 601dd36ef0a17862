"""Clusters of unlike machines, each with the record that the probes detect. All ways of asking must agree."""

import contextlib
import functools
import importlib.util
import random
from collections import Counter
from pathlib import Path

import pytest
import trio
from shoal.agent.client.models.engine_jobs import collect_job_warnings
from shoal.agent.client.values import Worker
from shoal.agent.jobs.claiming.agent_client import JobClient
from shoal.agent.jobs.model.options import parse_job_options
from shoal.agent.node.record import layers
from shoal.agent.node.record.gpu_inventory import GpuInventory
from shoal.agent.reserving import wait_group
from shoal.agent.supervision.capacity import CapacityFinder
from shoal.agent.supervision.command import WorkerCommand
from shoal.agent.supervision.core.node_failures import NodeFailureTracker
from shoal.agent.supervision.core.node_order import WorkerDistribution, nodes_for_new_workers
from shoal.agent.supervision.core.values import CPU_SPEED, GOSSIP_SETTLE_SECONDS, GPU_SPEED, CapacitySearch, WorkerClaim
from shoal.capabilities.probes.access.probe import ProbeRun
from shoal.capabilities.probes.access.timed_calls import CallOutcome
from shoal.capabilities.survey import PROBES, merge_outcomes

_spec = importlib.util.spec_from_file_location("siblings", Path(__file__).parents[2] / "vectors" / "test_siblings.py")
FILES = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(FILES)


def amd(device, vram_gib, gtt_gib, units):
    sizes = {"vram_total": vram_gib, "vram_used": 0, "gtt_total": gtt_gib, "gtt_used": 0}
    files = {f"mem_info_{name}": f"{int(gib * 2**30)}\n" for name, gib in sizes.items()}
    properties = f"simd_count {2 * units}\nsimd_per_cu 2\nlocation_id {0xC500}\n"
    card = FILES.pci("0000:c5:00.0", "0x030000", "0x1002", device, "amdgpu", **files)
    return card | {"/sys/class/kfd/kfd/topology/nodes/1/properties": properties}


def nvidia(*cards):
    return FILES.nvml(*((*card, {"nvmlDeviceGetCudaComputeCapability(#)": [8, 6]}) for card in cards))


# The GiB of main memory, and the files and driver answers of the GPUs.
REAL = {
    "rtx3060": (8, nvidia(("RTX 3060", 12))),
    "rtx3090": (64, nvidia(("RTX 3090", 24)) | amd("0x164e", 0.5, 32, 2)),
    "pair": (128, nvidia(("RTX 4090", 24), ("RTX 4090", 24))),
    "station": (256, nvidia(("A100", 80), ("DGX Display", 4))),
    "rx7900": (64, amd("0x744c", 24, 32, 96)),
    "arc": (64, FILES.pci("0000:03:00.0", "0x030000", "0x8086", "0xe223", "xe")),
    "spark": (121, nvidia(("NVIDIA GB10", {"nvml_error": 3}))),
    "halo": (31, amd("0x1586", 96, 105, 40)),
    "radeon780m": (62, amd("0x15bf", 2, 30, 12)),
    "ryzen5600g": (62, amd("0x1638", 0.5, 31, 7)),
    "mac": (36, {"uname": {"sysname": "Darwin"}, "call:psutil": {"apple_silicon": True, "ram_mb": 36 << 10}}),
}
SMALL_APUS = {"radeon780m", "ryzen5600g"}
RYZENS = {
    "raphael": (124, amd("0x164e", 0.5, 62, 2)),
    "granite": (62, amd("0x13c0", 2, 31, 2)),
    "mendocino": (15, amd("0x1506", 0.5, 7, 2)),
}
GRAPHICS = RYZENS | {
    "desk": (32, FILES.pci("0000:00:02.0", "0x030000", "0x8086", "0xa780", "i915")),
    "pi": (8, {"/sys/class/drm/renderD128/device/uevent": "DRIVER=v3d\n"}),
}
MACHINES = REAL | GRAPHICS | {"server": (256, {})}

SMALL, LARGE = ({"task": {"model": name}} for name in ("qwen3:8b", "llama3.3:70b"))
VLLM = ["vllm", "serve", "Qwen/Qwen3-1.7B", "--max-model-len", "4096", "--gpu-memory-utilization"]
REQUESTS = [
    *({"gpus": count} for count in (0.3, 0.6, 1, 2)),
    *({"gpu_memory": f"{gib}GiB"} for gib in (3, 20, 60, 140)),
    *({"memory": f"{gib}GiB"} for gib in (20, 80)),
    {"gpus": 1, "memory": "24GiB"},
    *(model | gpus for model in (SMALL, LARGE) for gpus in ({}, {"gpus": 1})),
    *({"task": {"command": [*VLLM, part]}} for part in ("0.4", "0.8")),
    {"task": {"command": ["vllm", "serve", "/models/mine", "--gpu-memory-utilization", "0.7"]}},
]
MEDIUM = {"task": {"model": "qwen3:32b"}}
PLAIN_VLLM = [{"task": {"command": ["vllm", "serve", model]}} for model in ("Qwen/Qwen3-1.7B", "/models/mine")]
ENGINES = [
    *PLAIN_VLLM,
    {"task": {"command": ["ollama", "run", "qwen3:32b"]}},
    {"task": {"command": ["llama-server", "-m", "Qwen3-32B-Q4_K_M.gguf", "-c", "4096"]}},
]
SEEDS = [*range(5), *(pytest.param(seed, marks=pytest.mark.big) for seed in range(5, 30))]


@functools.cache
def detected(kind):
    gib, given = MACHINES[kind]
    machine = FILES.FAKE_MACHINE({"/proc/meminfo": f"MemTotal: {gib << 20} kB\n", **given})
    runs = {name: ProbeRun(name, machine.reader, machine.facades).run(probe) for name, probe in PROBES.items()}
    return merge_outcomes({name: CallOutcome(run, None, 0.0) for name, run in runs.items()})


def gpus_of(kind):
    return GpuInventory().with_scan_result(detected(kind).gpu_look, 0.0).devices


NO_ROOM, CPU, OFFLOAD, SLOW, FAST = range(5)


class Cluster:
    """A lab whose nodes are named by their kind, and are asked through the first."""

    def __init__(self, lab, kinds):
        self.lab, self.kinds, self.agent, self._claims = lab, kinds, lab[kinds[0]], 0
        self.call = functools.partial(lab.call, kinds[0])

    async def reserve(self, request, **more):
        self._claims += 1
        return (await self.call("reserve", claim_id=f"c{self._claims}", ttl_s=300, **request, **more))["claims"]

    async def settle(self):
        """Brings the asking node's view up to date, sooner than gossip would."""

        def usage(asked, kind):
            return self.lab[asked].view.named(kind).usage

        owners, view = self.agent._agent.api.coordinator.node_client, self.agent.view
        while stale := [view.named(kind) for kind in self.kinds if usage(self.kinds[0], kind) != usage(kind, kind)]:
            await owners.refresh_nodes(stale, None)
            await trio.sleep(0.005)

    async def release(self, claims):
        for claim in claims:
            await self.call("release", claim_id=claim["claim_id"], node=claim["name"])
        await self.settle()

    async def tried(self, request, **more):
        """Returns the node of each claim, or `cpu` for a claim without a GPU, and releases the claims."""
        await self.release(claims := await self.reserve(request, **more))
        return sorted(claim["name"] if claim["gpus"] else "cpu" for claim in claims)

    def placed(self, request):
        answer = self.agent.call("place", {"task": {}, **request})
        is_on_cpu = answer["need"]["way"] == "cpu" if answer["need"] else not {"gpus", "gpu_memory"} & {*request}
        return ["cpu" if is_on_cpu else node["name"] for node in answer["nodes"]]

    def supervised(self, request, count=1, failed=(), after=GOSSIP_SETTLE_SECONDS):
        """Returns the nodes of a supervisor's first starts."""
        free, failures = (
            CapacityFinder(self.agent, request).find_free_nodes(CapacitySearch(9)),
            NodeFailureTracker(count),
        )
        for kind in failed:
            failures.penalize(self.agent.show(kind).node_id, 0.0)
        nobody = WorkerDistribution([], free.topology)
        chosen = nodes_for_new_workers(
            free,
            staying=nobody,
            outdated=nobody,
            failures=failures.snapshot(after),
            recently_chosen=(),
            max_workers=count,
            is_result_steady=after >= GOSSIP_SETTLE_SECONDS,
        )
        return [free.names_by_id[node_id] for node_id in chosen]

    def on(self, kinds, request):
        """Returns the answers of `placed` if the request names each of these nodes, as a supervisor's start does."""
        named = ({**request.get("task", {}), "requirement": f"node.name={kind}"} for kind in kinds)
        return [name for task in named for name in self.placed(request | {"task": task})]

    async def of_command(self, request):
        """Returns the request as the supervisor of a command makes it."""
        given = {**request, **request.get("task", {}), "publish": "web"}
        given.pop("task", None)
        options = parse_job_options(given.pop("command", ["true"]), **given)
        with JobClient(str(self.lab.folder / f"{self.kinds[0]}.sock"), 60) as client:
            return (await trio.to_thread.run_sync(WorkerCommand, client, options, [], print)).request

    def speed(self, kind, request):
        """Returns the class of speed that one more copy would get on this node."""
        rows = CapacityFinder(self.agent, request)._explain_placement(CapacitySearch(9))["eligible"]
        ways = [row["way"] for row in rows if row["name"] == kind]
        if not ways:
            return NO_ROOM
        if ways[0] == "cpu" or request.keys() == {"memory"}:
            return CPU
        if ways[0] == "offload":
            return OFFLOAD
        return SLOW if kind in SMALL_APUS or kind in GRAPHICS else FAST

    def real_room(self, request):
        """Returns the real GPUs that would take the request if it named them."""
        return set(self.on(REAL.keys() & self.kinds, request)) - {"cpu"}


@pytest.fixture
def open_cluster(open_lab, monkeypatch):
    monkeypatch.setattr(layers, "simulated_gpus", lambda labels: detected(labels["kind"]).record.devices)
    monkeypatch.setattr(layers.RecordLayers, "gpus", property(lambda self: gpus_of(self.configured["kind"])))

    @contextlib.asynccontextmanager
    async def open_cluster(*kinds):
        async with open_lab() as lab:
            for kind in kinds:
                labels = {key: it for key, it in detected(kind).record.labels.items() if key.startswith(("gpu", "ram"))}
                await lab.add(kind, labels={**labels, "cpu_count": 16, "kind": kind}, known=kind == kinds[-1])
            await (cluster := Cluster(lab, kinds)).settle()
            yield cluster

    return open_cluster


def check_memory(held):
    """Adds up what the programs would use, which for vLLM is its fraction, whatever was claimed."""
    main, on_gpu = Counter(), Counter()
    for request, claim in held:
        main[claim["name"]] += int(request.get("memory", "0").removesuffix("GiB")) << 10
        part = float(request.get("task", {}).get("command", [0])[-1])
        for gpu in (gpus_of(claim["name"])[number] for number in claim["gpus"]):
            # A whole GPU shows all its memory, but of unified memory it takes only what was asked for.
            stated_mb = 0 if gpu.group.unified and "gpus" in request else claim["gpu_memory_mb"]
            on_gpu[claim["name"], gpu] += max(stated_mb, int(part * (gpu.group.memory_mb or 0)))
    for (kind, gpu), mb in on_gpu.items():
        assert mb <= (gpu.group.memory_mb or 0), held
        main[kind] += max(0, mb - gpu.own_mb) if gpu.group.unified else 0
    for kind, mb in main.items():
        claimed_mb = sum(claim["memory_mb"] for _, claim in held if claim["name"] == kind)
        assert max(mb, claimed_mb) <= MACHINES[kind][0] << 10, held


def drawn(seed):
    """The first five seeds together have all kinds of machine."""
    chance, turn = random.Random(seed), seed % 5
    kinds = [*list(MACHINES)[turn::5], chance.choice(list(MACHINES))] if seed < 5 else chance.sample(list(MACHINES), 4)
    return chance, chance.sample(sorted(set(kinds)), len(set(kinds)))


@pytest.mark.parametrize("seed", SEEDS)
async def test_place_reserve_wait_queue_and_supervisor_choose_the_same_hardware(open_cluster, seed):
    chance, kinds = drawn(seed)
    async with open_cluster(*kinds) as cluster:
        for request in (*chance.sample(REQUESTS, 7), chance.choice(ENGINES)):
            answers = {
                "place": cluster.placed(request),
                "reserve": await cluster.tried(request),
                "wait queue": await cluster.tried(request, wait_s=True),
                "on demand": await cluster.tried(request, wait_s=True, idle_limit_s=60),
                "actors": cluster.on(cluster.supervised(request, 2), request),
                "command": cluster.on(cluster.supervised(await cluster.of_command(request), 2), request),
            }
            assert len(set(map(bool, answers.values()))) == 1, (kinds, request, answers)
            if cluster.real_room(request):
                assert all(GRAPHICS.keys().isdisjoint(names) for names in answers.values()), (kinds, request, answers)
            if any(cluster.speed(kind, request) == FAST for kind in kinds):  # a supervisor's second start may spread
                firsts = [names[0] for names in answers.values()]
                assert SMALL_APUS.isdisjoint(firsts), (kinds, request, answers)
        held = []
        for request in chance.choices(REQUESTS, k=20):
            real, placed = cluster.real_room(request), cluster.placed(request)
            supervised = cluster.on(cluster.supervised(request), request)
            claims = await cluster.reserve(request)
            granted = [claim["name"] for claim in claims if claim["gpus"]]
            assert bool(placed) == bool(claims), (kinds, request, held)
            if real:
                assert GRAPHICS.keys().isdisjoint([*placed, *supervised, *granted]), (kinds, request, held)
            elif "task" not in request and not claims:
                for kind in GRAPHICS.keys() & kinds:
                    assert not await cluster.reserve(request, node=kind), (kinds, request, held)
            held += [(request, claim) for claim in claims]
            check_memory(held)
            await cluster.release([held.pop(chance.randrange(len(held)))[1]] if held and chance.random() < 0.3 else [])


@pytest.mark.parametrize("seed", SEEDS)
async def test_groups_follow_their_strategy_and_pack_fills_faster_hardware_first(open_cluster, seed):
    chance, kinds = drawn(seed)
    kinds = list(dict.fromkeys([*kinds, chance.choice(sorted(SMALL_APUS))]))
    async with open_cluster(*kinds) as cluster:
        for request in (MEDIUM, *chance.sample(REQUESTS, 4), *chance.sample(ENGINES, 2)):
            speeds = {kind: cluster.speed(kind, request) for kind in kinds}
            for strategy in ("pack", chance.choice(("spread", "strict_pack", "strict_spread"))):
                copies, wait_s = chance.randint(2, 4), chance.choice((0, True))
                claims = await cluster.reserve(request, copies=copies, strategy=strategy, wait_s=wait_s)
                await cluster.settle()
                taken = Counter(claim["name"] for claim in claims)
                scene = kinds, request, strategy, wait_s, taken
                assert len(claims) in (0, copies), scene
                if not claims:
                    assert strategy == "strict_pack" or sum(map(bool, speeds.values())) < copies, scene
                elif strategy == "strict_pack":
                    assert len(taken) == 1, scene
                elif strategy == "strict_spread":
                    assert len(taken) == copies, scene
                elif strategy == "spread":
                    assert len(taken) >= min(copies, list(speeds.values()).count(FAST)), scene
                else:
                    check_no_faster_room(cluster, request, speeds, claims)
                await cluster.release(claims)


def check_no_faster_room(cluster, request, speeds, claims):
    """`speeds`: those of the idle nodes. All copies on a node run in one way, so only room for that way counts."""
    slowest = min(speeds[claim["name"]] for claim in claims)
    vendors = {gpu.group.vendor for claim in claims for gpu in gpus_of(claim["name"])}
    keeps_vendor = len(vendors) == 1 and (request.get("gpus", 0) >= 1 or request in PLAIN_VLLM)
    for kind, speed in speeds.items():
        if speed > slowest and cluster.speed(kind, request) == speed:
            has_only_minor_card = kind == "station" and any(claim["name"] == kind for claim in claims)
            is_other_vendor = keeps_vendor and gpus_of(kind)[0].group.vendor not in vendors
            assert has_only_minor_card or is_other_vendor, (kind, request, speeds, [it["name"] for it in claims])


@pytest.mark.parametrize("other", ["server", "raphael", "radeon780m"])
async def test_pack_uses_an_idle_gpu_even_if_a_slower_node_could_hold_all_copies(open_cluster, other):
    request, slow = ({"gpu_memory": "14GiB"}, other) if other in SMALL_APUS else (MEDIUM, "cpu")
    async with open_cluster("rtx3090", other) as cluster:
        for wait_s in (0, True):
            group = functools.partial(cluster.tried, request, copies=2, wait_s=wait_s)
            assert await group() == [slow, "rtx3090"]
            assert await group(strategy="strict_pack") == [slow] * 2
            assert await group(options={"prefer": [{"requirement": f"node.name={other}"}]}) == [slow] * 2


async def test_spread_group_of_gpu_fractions_is_split_evenly_over_integrated_graphics(open_cluster):
    async with open_cluster("desk", "raphael") as cluster:
        for wait_s in (0, True):
            names = await cluster.tried({"gpus": 0.25}, copies=4, strategy="spread", wait_s=wait_s)
            assert Counter(names) == {"desk": 2, "raphael": 2}


@pytest.mark.parametrize("vllm", PLAIN_VLLM)
async def test_vllm_gets_integrated_graphics_only_if_no_discrete_gpu_could_ever_run_it(open_cluster, vllm):
    async with open_cluster("rtx3090", "raphael") as cluster:
        assert await cluster.tried(vllm, copies=2) == ["raphael", "rtx3090"]
        held = await cluster.reserve({"gpus": 1})
        assert cluster.placed(vllm) == await cluster.tried(vllm) == await cluster.tried(vllm, wait_s=0.1) == []
        assert await cluster.tried(vllm, gpus=1) == await cluster.tried(vllm, node="raphael") == ["raphael"]
        assert cluster.supervised(await cluster.of_command(vllm)) == ["raphael"]
        async with trio.open_nursery() as waiters:
            waiters.start_soon(functools.partial(cluster.reserve, vllm, wait_s=True))
            await cluster.lab.until(cluster.lab.waiting)
            await cluster.release(held)
        assert list(cluster.lab.held()) == ["rtx3090"]
        await cluster.call("cordon")
        assert await cluster.tried(vllm) == await cluster.tried(vllm, wait_s=True) == ["raphael"]


@pytest.mark.parametrize(("first", "fallback"), [("cpu_count>=1", "rack=z"), ("rack=z", "cpu_count>=1")])
async def test_adding_a_fallback_does_not_change_which_gpus_a_model_gets(open_cluster, first, fallback):
    async with open_cluster("rtx3090", "raphael") as cluster:
        tried = functools.partial(cluster.tried, requirement=first, options={"fallbacks": [fallback]})
        vllm = PLAIN_VLLM[0]
        assert await tried(SMALL) == await tried(SMALL, wait_s=True) == ["rtx3090"]
        assert await tried(vllm, copies=2) == ["raphael", "rtx3090"]
        await cluster.reserve({"gpus": 1})
        assert await tried(SMALL) == ["cpu"]
        assert await tried(vllm) == await tried(vllm, wait_s=0.1) == await tried(SMALL, wait_s=0.1) == []


async def test_a_model_runs_on_a_cpu_rather_than_on_the_gpu_of_a_fallback(open_cluster):
    async with open_cluster("rtx3090", "server") as cluster:
        request = {**SMALL, "requirement": "node.name=server", "options": {"fallbacks": ["cpu_count>=1"]}}
        assert await cluster.tried(request) == await cluster.tried(request, wait_s=True) == ["cpu"]


def test_gpu_compute_units_label_is_set_only_for_an_apu_without_a_discrete_gpu():
    units = {kind: detected(kind).record.get("gpu_compute_units") for kind in REAL}
    assert units == dict.fromkeys(REAL) | {"halo": 40, "radeon780m": 12, "ryzen5600g": 7}


def test_only_lone_ryzen_graphics_are_display_only_and_apu_memory_is_not_overcounted():
    assert {kind for kind in MACHINES if "gpu_display_only" in detected(kind).record.labels} == set(RYZENS)
    assert [kind for kind in MACHINES if not gpus_of(kind)] == ["server"]
    assert detected("halo").record.labels["gpu_memory_mb"] == (96 + 31) << 10


async def test_ryzen_graphics_run_a_model_only_if_selected_or_no_discrete_gpu_ever_could(open_cluster):
    async with open_cluster("rtx3060", "raphael", "desk") as cluster:
        await cluster.reserve({"gpus": 1})
        assert await cluster.tried(SMALL) == ["cpu"]
        assert await cluster.tried(SMALL, gpus=1, node="desk") == []
        for choice in ({"node": "raphael"}, {"requirement": "gpu_count>=1"}, {"options": {"avoid": ["rtx3060"]}}):
            assert await cluster.tried(SMALL, **choice) == ["raphael"], choice
        assert await cluster.tried(LARGE) == await cluster.tried(LARGE, wait_s=True) == ["raphael"]


async def test_model_that_requests_a_gpu_gets_ryzen_graphics_last(open_cluster):
    request = {**SMALL, "gpus": 1}
    async with open_cluster("rtx3060", "raphael", "desk") as cluster:
        assert cluster.placed(request | {"options": {"count": 2}}) == ["rtx3060", "raphael"]
        for wait_s in (0, True):
            assert await cluster.tried(request, copies=2, wait_s=wait_s) == ["raphael", "rtx3060"]
        assert [claim["name"] for claim in await cluster.reserve(request)] == ["rtx3060"]
        assert await cluster.tried(request) == cluster.supervised(request) == ["raphael"]
        assert await cluster.tried(request, wait_s=0.1) == []


@pytest.mark.parametrize("task", [{"model": {"name": "llama3.2:3b", "tuning": "qlora"}}, {"command": [*VLLM, "0.8"]}])
async def test_gpu_group_gets_ryzen_graphics_only_if_the_discrete_gpus_could_never_suffice(open_cluster, task):
    request = {"task": task}
    async with open_cluster("rtx3060", "rtx3090", "raphael") as cluster:
        everywhere = ["raphael", "rtx3060", "rtx3090"]
        assert sorted(cluster.placed(request | {"options": {"count": 3}})) == everywhere
        for wait_s in (0, True):
            assert await cluster.tried(request, copies=3, wait_s=wait_s) == everywhere
        held = await cluster.reserve({"gpus": 1})
        assert cluster.placed(request | {"options": {"count": 2}}) == await cluster.tried(request, copies=2) == []
        async with trio.open_nursery() as waiters:
            waiters.start_soon(functools.partial(cluster.reserve, request, copies=3, wait_s=True))
            await cluster.lab.until(cluster.lab.waiting)
            await cluster.release(held)
        assert sorted(cluster.lab.held()) == everywhere


async def test_model_waiting_for_integrated_graphics_gets_the_discrete_gpu_when_it_is_uncordoned(open_cluster):
    async with open_cluster("rtx3090", "raphael") as cluster, trio.open_nursery() as waiters:
        await cluster.call("cordon")
        assert [claim["name"] for claim in await cluster.reserve(LARGE, gpus=1)] == ["raphael"]
        waiters.start_soon(functools.partial(cluster.reserve, LARGE, wait_s=True))
        await cluster.lab.until(cluster.lab.waiting)
        await cluster.call("uncordon")
        await cluster.lab.until(lambda: "rtx3090" in cluster.lab.held())  # with offload


async def test_groups_and_random_picks_use_integrated_graphics_only_when_discrete_gpus_run_out(open_cluster):
    async with open_cluster("station", "raphael", "desk") as cluster:
        for wait_s in (0, True):
            group = functools.partial(cluster.tried, {"gpus": 1}, strategy="spread", wait_s=wait_s)
            assert await group(copies=2) == ["station"] * 2
            assert (await group(copies=3)).count("station") == 2
        await cluster.reserve({"gpus": 1})  # a minor card is left
        for seed in range(12):
            for options in ({"pick": "two_choices"}, {"pick": "spread"}):
                assert cluster.placed({"gpus": 1, "options": {"seed": seed, **options}}) == ["station"]
        assert cluster.placed({"gpus": 1, "options": {"prefer": [{"requirement": "kind=desk"}]}}) == ["desk"]


@pytest.mark.parametrize(("requirement", "on_cards"), [("", 2), ("gpu_count>=1", 1)])
async def test_waiting_spread_group_fills_discrete_gpus_first_unless_a_requirement_selects_integrated_graphics(
    open_cluster, monkeypatch, requirement, on_cards
):
    for limit in (
        "_ANSWER_WAIT_SECONDS",
        "_LONG_ANSWER_WAIT_SECONDS",
        "_BETTER_NODES_WAIT_SECONDS",
    ):  # a loaded machine answers late
        monkeypatch.setattr(wait_group, limit, 60)
    async with open_cluster("raphael", "desk", "pair") as cluster, trio.open_nursery() as waiters:

        async def wait():
            nodes = await cluster.tried({"gpus": 1}, requirement=requirement, copies=3, strategy="spread", wait_s=True)
            assert (len(nodes), nodes.count("pair")) == (3, on_cards)

        held = await cluster.reserve({"gpus": 2})
        waiters.start_soon(wait)
        await cluster.lab.until(cluster.lab.waiting)
        await cluster.release(held)


async def test_supervisor_uses_integrated_graphics_only_if_selected_or_no_discrete_gpu_is_usable(open_cluster):
    async with open_cluster("pair", "desk") as cluster:
        assert cluster.supervised({"gpus": 1}, 2) == ["pair"]
        assert list(CapacityFinder(cluster.agent, {"gpus": 1}).find_full_speed_nodes(CapacitySearch(9)).values()) == [
            "pair"
        ]
        for requirement in ("gpu_count>=1", "node.name=pair or node.name=desk"):
            assert cluster.supervised({"gpus": 1, "requirement": requirement}, 2) == ["pair", "desk"]
        assert cluster.supervised({"gpus": 1}, failed=["pair"]) == ["desk"]
        await cluster.reserve({"gpus": 2})
        assert (cluster.supervised({"gpus": 1}, after=0), cluster.supervised({"gpus": 1})) == ([], ["desk"])


async def test_supervisor_classifies_gpus_the_same_for_workers_searches_and_queued_starts(open_cluster):
    gpus = {"rtx3090": "fast", "halo": "fast", "radeon780m": "small_apu", "raphael": "graphics", "server": None}
    async with open_cluster(*gpus) as cluster:
        workers = [Worker("w", kind, "-", kind, node_id=cluster.agent.show(kind).node_id) for kind in gpus]
        for request in ({"gpus": 1}, {"gpu_memory": "3GiB"}, SMALL, *PLAIN_VLLM):
            room = CapacityFinder(cluster.agent, await cluster.of_command(request))
            assert {kind: gpu for (_, kind), gpu in room.gpu_classifier.classify_worker_gpus(workers).items()} == gpus
            free = room.find_free_nodes(CapacitySearch(9))
            small = {free.names_by_id[node_id]: gpu for node_id, gpu in free.small_gpus.items()}
            assert small == {kind: gpus[kind] for kind in free.names_by_id.values() if gpus[kind] != "fast"} != {}, (
                request
            )
            for is_for_move in (False, True):
                fast = room.find_free_nodes(CapacitySearch(9, is_for_move=is_for_move, needs_fast_gpu=True))
                assert set(fast.names_by_id.values()) == {"rtx3090", "halo"}, request
            assert room.gpu_classifier.may_get_small_gpu()
        others = "node.name!=raphael, node.name!=radeon780m"
        avoiding = CapacityFinder(cluster.agent, {"gpus": 1, "requirement": others}).gpu_classifier
        assert (len(avoiding.classify_worker_gpus(workers)), avoiding.may_get_small_gpu()) == (len(gpus), False)

        on_cpu = {"task": {"command": ["llama-server", "-m", "Qwen3-8B-Q4_K_M.gguf", "-ngl", "0"]}}
        chosen = ({"gpus": 1, "requirement": text} for text in ("gpu_count>=1", "node.name=raphael"))
        for request in ({"cpus": 1}, on_cpu, *chosen):
            room = CapacityFinder(cluster.agent, request)
            room.validate_request()
            assert not room.gpu_classifier.classify_worker_gpus(workers), request


async def test_vllm_memory_fraction_counts_against_unified_memory_unlike_a_plain_gpu_claim(open_cluster):
    async with open_cluster("spark") as cluster:
        assert await cluster.tried(vllm := {"task": {"command": [*VLLM, "0.8"]}}) == ["spark"]
        await cluster.reserve({"memory": "80GiB"})
        assert (await cluster.tried(vllm), await cluster.tried({"gpus": 1})) == ([], ["spark"])


@pytest.mark.parametrize("flags", [[], ["--gpu-memory-utilization", "0.8"]])
async def test_vllm_memory_fraction_counts_against_unified_memory_for_a_model_of_unknown_size(open_cluster, flags):
    vllm = {"task": {"command": ["vllm", "serve", "/models/mine", *flags]}}
    async with open_cluster("spark", "rtx3060") as cluster, trio.open_nursery() as waiters:
        held = await cluster.reserve({"memory": "80GiB"})
        await cluster.settle()
        assert await cluster.tried(vllm) == cluster.supervised(vllm, 2) == ["rtx3060"]
        await cluster.reserve({"gpus": 1}, node="rtx3060")
        await cluster.settle()
        assert await cluster.tried(vllm) == cluster.placed(vllm) == cluster.supervised(vllm) == []
        waiters.start_soon(functools.partial(cluster.reserve, vllm, wait_s=True))
        await cluster.lab.until(cluster.lab.waiting)
        await cluster.release(held)
        await cluster.lab.until(lambda: "spark" in cluster.lab.held())
        assert await cluster.tried({"memory": "80GiB"}) == []


@pytest.mark.parametrize("kind", ["spark", "halo"])
async def test_idle_unified_memory_node_accepts_vllm_with_an_unknown_model_at_any_memory_fraction(open_cluster, kind):
    async with open_cluster(kind) as cluster:
        for part, more in (("0.999", {}), ("0.9", {"memory": "24GiB"}), ("0.1", {"memory": "24GiB"})):
            command = ["vllm", "serve", "/models/mine", "--gpu-memory-utilization", part]
            assert await cluster.tried({"task": {"command": command}}, **more) == [kind], part


async def test_model_placed_on_integrated_graphics_warns_about_a_gpu_with_unknown_vram(open_cluster):
    async with open_cluster("arc", "raphael") as cluster:
        answer = await cluster.call("reserve", claim_id="c", **SMALL)
        assert answer["claims"][0]["name"] == "raphael"
        assert collect_job_warnings(answer, {})[-1].endswith("set that node's label gpu_vram_mb")


async def test_hints_about_unknown_gpu_memory_name_the_label_to_require_or_set(open_cluster):
    async with open_cluster("arc", "mac", "raphael") as cluster:
        for gib, is_told in ((16, True), (50, False)):  # only graphics have 50 GiB
            for form in ("gpu_vram_mb>={}GiB", "gpu[vram_mb>={}GiB]", "gpu_vram_mb>={}GiB or kind=other"):
                why = (
                    CapacityFinder(cluster.agent, {"requirement": form.format(gib)})
                    .find_free_nodes(CapacitySearch())
                    .no_capacity_reason
                )
                assert ("--gpu-memory, or require gpu_memory_mb" in why) is is_told, why
        assert "warnings" not in cluster.agent.call("place", SMALL)["need"]
        answer = await cluster.call("reserve", claim_id="c", node="arc", wait_s=True, **SMALL)
        assert collect_job_warnings(answer, {})[-1].endswith("set that node's label gpu_vram_mb")


async def test_capacity_search_reports_cpu_speed_when_the_only_gpu_node_is_excluded(open_cluster):
    async with open_cluster("rtx3090", "server") as cluster:
        request = await cluster.of_command(SMALL)
        gpu, cpu = (cluster.agent.show(kind).node_id for kind in cluster.kinds)
        with JobClient(str(cluster.lab.folder / "rtx3090.sock"), 60) as client:
            for avoid, speed, cpu_only in (((), GPU_SPEED, ()), ((gpu,), CPU_SPEED, (cpu,))):
                search = CapacitySearch(excluded_nodes=avoid, needs_speed_estimate=True)
                free = await trio.to_thread.run_sync(CapacityFinder(client, request).find_free_nodes, search)
                assert (free.speed, free.cpu_only_nodes) == (speed, cpu_only)


@pytest.mark.parametrize(
    ("kind", "old", "other", "fitting", "larger"),
    [
        ("server", {"cpus": 8}, {"cpus": 6}, {"cpus": 10}, {"cpus": 11}),
        ("server", {"memory": "100GiB"}, {"memory": "100GiB"}, {"memory": "120GiB"}, {"memory": "180GiB"}),
        ("pair", {"gpus": 1}, {"gpus": 1}, {"gpus": 1}, {"gpus": 2}),
        ("rtx3090", {"gpu_memory": "10GiB"}, {"gpu_memory": "10GiB"}, {"gpu_memory": "13GiB"}, {"gpus": 1}),
        # The larger model would fit with the CPUs, but its worker would wait for the second GPU.
        ("pair", {"gpus": 1}, {"gpus": 1}, SMALL, LARGE),
    ],
)
async def test_update_stops_a_worker_only_if_the_new_one_fits_beside_other_work(
    open_cluster, kind, old, other, fitting, larger
):
    async with open_cluster("pi", kind) as cluster:
        (claim,), others = [await cluster.reserve(each, requirement=f"kind={kind}") for each in (old, other)]
        await cluster.settle()
        held = WorkerClaim(claim["claim_id"], claim["node_id"], kind)
        search = CapacitySearch(in_place_candidates=(held.node_id,), outdated_claims=(held,))

        async def is_stopped_for(request):
            finder = CapacityFinder(cluster.agent, request | {"requirement": f"kind={kind}"})
            free = await trio.to_thread.run_sync(finder.find_free_nodes, search)
            assert free.has_busy_node, free
            assert bool(free.too_small_claims) != bool(free.in_place_nodes)
            return bool(free.in_place_nodes)

        assert [await is_stopped_for(fitting), await is_stopped_for(larger)] == [True, False]
        await cluster.release(others)
        assert await is_stopped_for(larger)
