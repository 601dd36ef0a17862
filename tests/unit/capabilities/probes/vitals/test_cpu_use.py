"""The load of a container, whose /proc/loadavg is that of a host with 24 CPUs."""

from types import SimpleNamespace

import pytest
from shoal.capabilities.probes.vitals import sampler
from shoal.capabilities.probes.vitals.sampler import SLOW_SAMPLES, Sampler

ROOT = "/sys/fs/cgroup"
HOST = {"/proc/self/cgroup": "0::/service\n", "/sys/devices/system/cpu/online": "0-23\n"}
CONTAINER = HOST | {"/run/systemd/container": "lxc\n"}
PINNED = CONTAINER | {f"{ROOT}/cpuset.cpus.effective": "4-5\n"}
LXCFS = PINNED | {"/sys/devices/system/cpu/online": "0-1\n"}
QUOTA = CONTAINER | {f"{ROOT}/cpu.max": "200000 100000\n"}
QUOTA_V1 = CONTAINER | {
    "/proc/self/cgroup": "2:cpuacct:/box/service\n1:cpu:/box/service\n",
    f"{ROOT}/cpu/box/cpu.cfs_quota_us": "200000\n",
}


def counters(seconds, busy, used):
    """Returns the files after these seconds. `busy`: the share of each listed CPU. `used`: the container's CPUs."""
    ticks = [round(100 * seconds * share) for share in busy]
    rows = {"": (sum(ticks), 100 * seconds * len(busy))} | {at: (each, 100 * seconds) for at, each in enumerate(ticks)}
    return {
        "/proc/stat": "".join(f"cpu{at} {user} 0 0 {total - user} 0 0 0 0\n" for at, (user, total) in rows.items()),
        f"{ROOT}/cpu.stat": f"usage_usec {round(used * seconds * 1e6)}\n",
        f"{ROOT}/cpuacct/box/cpuacct.usage": f"{round(used * seconds * 1e9)}\n",
    }


@pytest.fixture
def loads(fake_machine, monkeypatch):
    def loads(files, average, busy, used=0, *, times=(100, 110)):
        """Returns `load1_centi` after a slow reading at each of these times."""
        machine = fake_machine(files | counters(0, busy, used) | {"/proc/loadavg": f"{average:.2f} 0.00 0.00 1/9 9\n"})
        sampling, found = Sampler(machine.reader, machine.facades), []
        for now in times:
            monkeypatch.setattr(sampler, "time", SimpleNamespace(monotonic=lambda now=now: now))
            machine.reader._entries |= counters(now, busy, used)
            sampling.sample()
            sampling._thread.join()
            found.append([sampling.sample() for _ in range(SLOW_SAMPLES - 1)][-1]["load1_centi"])
        return found

    return loads


@pytest.mark.parametrize(
    ("files", "average", "busy", "used", "centi"),
    [
        pytest.param(HOST, 4, [0.01] * 24, 0, 400, id="no container"),
        pytest.param(LXCFS, 4, [0.01, 0.01], 0, 2, id="idle, with lxcfs"),
        pytest.param(LXCFS, 0.3, [0.5, 0.5], 0, 30, id="never above the load average"),
        pytest.param(PINNED, 4, [1] * 4 + [0] * 20, 0, 0, id="idle beside busy CPUs"),
        pytest.param(PINNED, 1.5, [0] * 4 + [1, 0.5] + [0] * 18, 0, 150, id="busy beside idle CPUs"),
        pytest.param(QUOTA, 6, [0.25] * 24, 0, 50, id="idle on a host that is a quarter busy"),
        pytest.param(QUOTA, 6, [0.25] * 24, 1.5, 150, id="most of its quota"),
        pytest.param(QUOTA_V1, 6, [0.25] * 24, 1.5, 150, id="the same in version 1"),
        pytest.param(QUOTA, 2, [1 / 12] * 24, 2, 200, id="saturated on an idle host"),
        pytest.param(LXCFS, 9, [1, 1], 0, 300, id="overloaded"),
    ],
)
def test_load_in_a_container_is_estimated_from_the_containers_own_cpus(loads, files, average, busy, used, centi):
    assert loads(files, average, busy, used) == [100 * average, centi]


def test_samples_in_quick_succession_keep_the_last_estimate(loads):
    assert loads(LXCFS, 4, [0.3, 0.3], times=(100, 101, 110, 111)) == [400, 400, 60, 60]


def test_load_falls_back_to_the_load_average_without_cpu_times(loads):
    assert loads(LXCFS, 4, []) == [400, 400]
