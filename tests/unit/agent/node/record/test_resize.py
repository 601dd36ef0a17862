"""A machine whose CPUs or memory change while the agent runs."""

import attrs
import pytest
from shoal.agent.config.settings import DetectConfig
from shoal.agent.node import hardware
from shoal.agent.node.record.record_manager import NodeRecordManager
from shoal.agent.node.sections import RecordPayload
from shoal.capabilities import survey
from shoal.capabilities.probes.access import probe
from shoal.capabilities.probes.access.reader import SystemReader

MEMINFO, ONLINE, QUOTA, LIMIT = (
    "/proc/meminfo", "/sys/devices/system/cpu/online", "/sys/fs/cgroup/cpu.max", "/sys/fs/cgroup/memory.max",
)  # fmt: skip
KEYS = ("ram_mb", "ram_limit_mb", "cpu_count", "cpu_usable_milli")


def meminfo(gib):
    return f"MemTotal: {gib << 20} kB\nMemAvailable: {gib << 20} kB\n"


class Guest(SystemReader):
    """A machine with 8 GiB and 4 CPUs, and its agent's record. `files` may be changed."""

    def __init__(self):
        self.files = {MEMINFO: meminfo(8), ONLINE: "0-3\n", "/proc/self/cgroup": "0::/\n"}
        self.published, self.pinned = [], None

    def read_text(self, path):
        if isinstance(found := self.files.get(path, FileNotFoundError(2, path)), OSError):
            raise found
        return found

    def exists(self, path):
        return path in self.files

    def affinity(self):
        return self.pinned or range(int(self.files[ONLINE][2:]) + 1)

    async def start(self, labels_dir="", **configured):
        self.own = NodeRecordManager(
            "n", DetectConfig(labels_dir=labels_dir, probes_dir=""), configured, None, self._send
        )
        await self.own.detect()

    def _send(self, payload):
        self.published.append(tuple(map(RecordPayload.decode(payload).capabilities.get, KEYS)))

    async def change(self, files):
        """Returns the sizes that are published because of these files."""
        self.files, self.published = self.files | files, []
        await self.own.refresh_cpu_count_and_memory_size()
        return self.published


@pytest.fixture
def guest(monkeypatch):
    guest = Guest()
    facades = attrs.evolve(survey.system_facades(), affinity=guest.affinity, environment=lambda _: None)
    for module in (survey, probe):
        monkeypatch.setattr(module, "SystemReader", lambda: guest)
    monkeypatch.setattr(survey, "system_facades", lambda: facades)
    monkeypatch.setattr(hardware, "system_facades", lambda: facades)
    monkeypatch.setattr(survey, "PROBES", {name: survey.PROBES[name] for name in ("cpu", "memory")})
    survey._shared_sampler.cache_clear()
    yield guest
    survey._shared_sampler.cache_clear()


@pytest.mark.parametrize(
    ("files", "size"),
    [
        ({MEMINFO: meminfo(32)}, (32768, 32768, 4, 4000)),
        ({LIMIT: f"{2 << 30}\n"}, (8192, 2048, 4, 4000)),
        ({QUOTA: "150000 100000\n"}, (8192, 8192, 4, 1500)),
        ({ONLINE: "0-7\n"}, (8192, 8192, 8, 8000)),
        ({MEMINFO: meminfo(4), "/run/systemd/container": "lxc\n"}, (4096, 4096, 4, 4000)),
    ],
)
async def test_change_in_cpus_or_memory_is_published_once(guest, files, size):
    await guest.start()
    assert [await guest.change(each) for each in ({}, files, {})] == [[], [size], []]


async def test_memory_ballooning_lowers_the_published_ram_only_at_a_reload(guest):
    await guest.start()
    assert await guest.change({MEMINFO: meminfo(4)}) == []
    assert await guest.change({QUOTA: "100000 100000\n"}) == [(8192, 8192, 4, 1000)]
    assert (await guest.own.reload(guest.own.settings, {})).changed["ram_mb"] == (8192, 4096)
    assert await guest.change({}) == []


async def test_unreadable_cpu_quota_or_pinned_thread_does_not_count_as_a_resize(guest):
    guest.files[QUOTA] = "100000 100000\n"
    await guest.start()
    assert await guest.change({QUOTA: OSError(24, "Too many open files")}) == []
    assert await guest.change({QUOTA: "max\n"}) == [(8192, 8192, 4, 4000)]
    guest.pinned = [0]
    assert await guest.change({}) == []


async def test_resize_keeps_the_labels_set_by_the_operator(guest, tmp_path):
    (tmp_path / "size").write_text("ram_limit_mb=1000\n")
    guest.files[f"{tmp_path}/size"] = "ram_limit_mb=1000\n"
    await guest.start(str(tmp_path), cpu_usable_milli=500)
    assert await guest.change({MEMINFO: meminfo(32), ONLINE: "0-7\n"}) == [(32768, 1000, 8, 500)]


async def test_the_free_memory_follows_a_new_limit_at_once(guest):
    await guest.start()
    assert guest.own.sample_vitals().ram_available_mb == 8192
    survey._shared_sampler()._thread.join()
    await guest.change({LIMIT: f"{2 << 30}\n"})
    guest.own.sample_vitals()
    survey._shared_sampler()._thread.join()
    assert guest.own.sample_vitals().ram_available_mb == 2048


async def test_a_resize_during_the_write_of_a_label_is_kept(guest):
    await guest.start()
    planned = guest.own.plan_set_labels({"zone": "a"})
    await guest.change({MEMINFO: meminfo(32)})
    planned.apply()
    assert (guest.own.record.get("zone"), guest.own.record.get("ram_mb")) == ("a", 32768)

    planned = guest.own.plan_unset_labels(["zone"])
    await guest.change({MEMINFO: meminfo(64)})
    planned.apply()
    assert (guest.own.record.get("zone"), guest.own.record.get("ram_mb")) == (None, 65536)
