"""Keepers on a simulated node of 100 000 MiB: whom the kernel would kill, when they measure, and what they report."""

import pytest
from shoal.agent.jobs.lifecycle import memory
from shoal.agent.jobs.lifecycle.allowance import MemoryMeasurementSchedule, NodeMemory
from shoal.agent.jobs.lifecycle.memory import MemoryMonitor, OomScoreAdjuster, read_node_memory
from shoal.agent.jobs.system import processes

USUAL = 100


class Node:
    """Stands in for /proc. Sizes are percent of the node, and a job's name is its pid."""

    mounts = ""

    def __init__(self):
        self.now, self.outside, self.zfs, self.kills, self.swap_kb = 0, 0, 0, 0, 0
        self.sizes, self.scores, self.watches, self.polling = {}, {}, {}, None
        self.cgroup = "/"

    def proc_file(self, pid, name):
        kb = int(self.sizes.get(pid, 0) * 1000) << 10
        available = int((100 - self.outside - self.zfs - sum(self.sizes.values())) * 1000)
        return {
            "meminfo": f"MemTotal: {100_000 << 10} kB\nMemAvailable:{available << 10} kB\nSwapTotal: {self.swap_kb}",
            "kstat/zfs/arcstats": f"name type data\nl2_size 4 7\nc_min 4 4096\nsize   4   {self.zfs * 1000 << 20}\n",
            "smaps_rollup": f"Pss: {kb + 9_000_000} kB\nPss_File: 9000000 kB\nAnonymous: {kb} kB\n",
            "mountinfo": self.mounts,
            "comm": "python\n",
            "statm": f"9 {kb // 4} 0\n",
            "cgroup": f"0::{self.cgroup}\n",
            "vmstat": f"oom_kill {self.kills}\n",
            "oom_score_adj": f"{self.score(pid)}\n",
        }[name].encode()

    def start(self, name, *sizes, claim=0, is_server=False):
        self.watches[name] = MemoryMonitor(claim * 1000, is_server=is_server)
        self.watches[name].start_polling(self.now)
        self.resize(name, *sizes)

    def resize(self, name, *sizes, seconds=3):
        for size in sizes:
            self.sizes[name] = size
            self.wait(seconds)

    def wait(self, seconds):
        self.now += seconds
        for name, watch in self.watches.items():
            self.polling = name
            while watch.poll_at <= self.now:
                watch.poll(watch.poll_at)

    def score(self, name):
        return self.scores.get(name, USUAL)

    def victim(self):
        return max(self.sizes, key=lambda name: self.score(name) + 10 * self.sizes[name])


@pytest.fixture
def node(monkeypatch, tmp_path):
    node = Node()
    monkeypatch.setattr(memory, "_CGROUPS", str(tmp_path))
    monkeypatch.setattr(memory, "_container_cgroups", memory._container_cgroups.__wrapped__)
    monkeypatch.setattr(processes, "read_proc_file", node.proc_file)
    monkeypatch.setattr(processes, "own_descendants", lambda: [node.polling])
    monkeypatch.setattr(memory, "_set_oom_score", node.scores.__setitem__)
    monkeypatch.setattr(memory.time, "thread_time", lambda: 0.0)
    return node


@pytest.mark.parametrize("claim", [0, 2])
@pytest.mark.parametrize(
    ("size", "neighbour"),
    [(60, {"claim": 61}), (60, {"claim": 58}), (85, {"claim": 83}), (70, {}), (80, {"claim": 9, "is_server": True})],
)
def test_runaway_job_is_the_oom_victim_instead_of_a_larger_steady_job(node, claim, size, neighbour):
    node.start("neighbour", size, **neighbour)
    node.start("runaway", 1, 99 - size, claim=claim)
    assert node.victim() == "runaway"


def test_memory_leak_outside_any_job_does_not_raise_the_oom_score_of_jobs(node):
    node.start("steady", 20)
    node.start("after a peak", 30, 10, claim=10)
    node.resize("notebook", 30, 50, 68)
    node.resize("steady", 21.9)
    assert (node.score("steady"), node.score("after a peak"), node.victim()) == (USUAL, USUAL, "notebook")


def test_job_that_is_already_large_at_its_first_measurement_keeps_the_default_oom_score(node):
    node.start("sudden", 76)
    assert node.score("sudden") == USUAL


def test_oom_score_returns_to_default_after_ten_minutes_without_memory_growth(node):
    node.outside = 80
    node.start("job", 10)
    node.resize("job", 10.1, 10, seconds=295)
    assert node.score("job") == 980
    node.wait(15)
    assert node.score("job") == USUAL
    node.resize("job", 13)
    assert node.score("job") == 880


@pytest.mark.parametrize(("claim", "sizes"), [(0, (10, 10.3, 10.6, 10.9)), (0, (15, 1, 1, 15)), (5, (10, 10, 10))])
def test_job_that_keeps_growing_or_exceeds_its_memory_claim_keeps_a_high_oom_score(node, claim, sizes):
    node.outside = 80
    node.start("job", claim=claim)
    node.resize("job", *sizes, seconds=400)
    assert node.score("job") > 900


def test_host_zfs_cache_does_not_count_as_available_memory_inside_lxc(node):
    node.zfs, node.mounts = 80, "9 8 0:40 /proc/meminfo /proc/meminfo rw - fuse.lxcfs lxcfs rw\n"
    assert read_node_memory().available_mb == 20_000


def test_zfs_cache_counts_as_available_memory_for_the_oom_score(node):
    node.zfs = 80
    node.start("job", 15)
    assert node.score("job") == USUAL


V2 = {"max": 1000 << 20, "current": 900 << 20, "swap.max": 50 << 20, "stat": f"inactive_file {200 << 20}"}
V1 = {
    "limit_in_bytes": 1000 << 20,
    "usage_in_bytes": 900 << 20,
    "memsw.limit_in_bytes": 1050 << 20,
    "stat": f"active_file 0\ntotal_active_file {200 << 20}",
}
CONTAINER = NodeMemory(total_mb=1000, available_mb=300, swap_mb=50)
HOST = NodeMemory(total_mb=100_000, available_mb=100_000, swap_mb=8000)


@pytest.mark.parametrize(
    ("own", "limited", "files", "expected"),
    [
        ("/", "", V2, CONTAINER),
        ("/", "", V2 | {"stat": f"slab_reclaimable {200 << 20}\nslab_unreclaimable {99 << 20}"}, CONTAINER),
        ("/docker/1f", "memory", V1, CONTAINER),
        ("/kubepods/pod/1f", "kubepods/pod", V2, CONTAINER),
        ("/", "", V2 | {"swap.max": "max"}, CONTAINER.replace(swap_mb=8000)),
        ("/", "", V2 | {"max": "max"}, HOST),
        ("/", "memory", V1 | {"limit_in_bytes": 1 << 63}, HOST),
        ("/user.slice", "user.slice", V2, HOST),
    ],
)
def test_container_cgroup_limit_is_reported_as_the_nodes_memory(node, tmp_path, own, limited, files, expected):
    node.cgroup, node.swap_kb = own, HOST.swap_mb << 10
    (tmp_path / limited).mkdir(parents=True, exist_ok=True)
    for name, value in files.items():
        (tmp_path / limited / f"memory.{name}").write_text(f"{value}\n")
    assert memory.read_node_memory() == expected


def test_job_that_leaks_memory_every_15_minutes_becomes_the_oom_victim(node):
    node.sizes["honest"] = 70
    node.start("training")
    node.resize("training", *range(5, 29, 2), seconds=900)
    assert node.victim() == "training"


def test_reset_restores_the_original_oom_score_of_each_process(node):
    scores = OomScoreAdjuster()
    node.scores.update(browser=300, ray=1000)
    for score in (1000, 800):
        scores.apply(["main", "browser", "ray"], score)
    assert node.scores == {"main": 800, "browser": 800, "ray": 1000}
    scores.apply(node.scores, None)
    node.scores["late fork"] = 800
    scores.apply(node.scores, None)
    assert node.scores == {"main": USUAL, "browser": 300, "ray": 1000, "late fork": USUAL}


@pytest.mark.parametrize(
    ("claim", "size", "code", "seconds_after_kill", "warning"),
    [
        (
            9,
            99,
            137,
            0,
            "a ran out of memory; the job took 99000MiB of memory, but had claimed 9000MiB; raise --memory",
        ),
        (0, 99, 1, 30, "a ran out of memory; the job took 99000MiB of memory, but had claimed none; set --memory"),
        (9, 9, 137, 0, "a ran out of memory"),
        (9, 9, 1, 0, ""),  # a container has reached its own limit
        (0, 99, 137, 60, ""),
        (0, 99, 0, 0, ""),
    ],
)
def test_memory_overuse_warning_depends_on_claim_size_exit_code_and_recent_oom_kill(
    node, claim, size, code, seconds_after_kill, warning
):
    node.start("job", size, claim=claim)
    node.kills += 1
    node.wait(seconds_after_kill)
    assert node.watches["job"].memory_overuse_warning(code, "a", node.now) == warning


def measurements(available_at, cpu_s, seconds, size_at=lambda now: 1000 * now):
    schedule, now, times = MemoryMeasurementSchedule(0), 0, []
    while now < seconds:
        node = NodeMemory(total_mb=100_000, available_mb=available_at(now))
        if schedule.should_measure(node, size_at(now), now):
            schedule.record_measurement(node, size_at(now), size_at(now), now, cpu_s)
            times.append(now)
        now = schedule.next_poll_at(node, now)
    return times


def test_measuring_a_jobs_memory_uses_at_most_one_percent_of_a_core():
    assert measurements(lambda _: 500, cpu_s=0.001, seconds=7) == [2, 4, 6]
    assert measurements(lambda _: 500, cpu_s=0.5, seconds=110) == [2, 52, 102]


def test_job_memory_is_measured_rarely_until_its_size_changes():
    times = measurements(lambda _: 50_000, cpu_s=0.02, seconds=99, size_at=lambda now: 100 if now < 50 else 200)
    assert times == [2, 4, 44, 50, 52, 92]


def test_large_job_is_measured_again_when_free_memory_drops_by_a_third():
    times = measurements(lambda now: 92_000 - 1000 * now, cpu_s=2, seconds=92)
    assert times[:3] == [2, 32, 52]
    assert times[-1] > 91


def test_fluctuating_free_memory_does_not_cause_constant_job_measurements():
    assert len(measurements(lambda now: 500 if int(now) % 2 else 2000, cpu_s=0.1, seconds=1000)) < 220
