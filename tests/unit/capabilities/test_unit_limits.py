"""Limits of systemd units that shrink a node."""

import pytest
from shoal.capabilities.unit_limits import find_unit_limits

SLICE = "/sys/fs/cgroup/system.slice"
SERVICE = f"{SLICE}/shoal.service"
V1_SERVICE = "/sys/fs/cgroup/memory/system.slice/shoal.service"
V1 = {"/proc/self/cgroup": "4:memory:/system.slice/shoal.service\n"}
LABELS = {"ram_mb": 65536, "cpu_count": 8, "cpu_usable_milli": 500}
HALF_GIB = f"{512 << 20}\n"
MEMORY = "MemoryMax=512M limits this node to 512M of the machine's 64.0G of memory"
CPUS = "CPUQuota=50% limits this node to 0.5 of the machine's 8 CPUs"


@pytest.mark.parametrize(
    ("files", "named"),
    [
        ({f"{SERVICE}/memory.max": HALF_GIB}, [("shoal.service", MEMORY)]),
        ({f"{SERVICE}/cpu.max": "50000 100000\n"}, [("shoal.service", CPUS)]),
        ({f"{SERVICE}/memory.max": f"{1 << 30}\n", f"{SLICE}/memory.max": HALF_GIB}, [("system.slice", MEMORY)]),
        ({**V1, f"{V1_SERVICE}/memory.limit_in_bytes": HALF_GIB}, [("shoal.service", MEMORY)]),
        ({}, []),
        ({f"{SERVICE}/memory.max": f"{64 << 30}\n"}, []),
        ({f"{SERVICE}/cpu.max": "400000 100000\n"}, []),
        ({"/sys/fs/cgroup/memory.max": HALF_GIB}, []),
        ({**V1, f"{V1_SERVICE}/memory.stat": f"hierarchical_memory_limit {HALF_GIB}"}, []),
    ],
)
def test_systemd_service_or_slice_is_reported_only_if_its_limit_reduces_cpus_or_memory(fake_machine, files, named):
    machine = fake_machine({"/proc/self/cgroup": "0::/system.slice/shoal.service\n", **files})
    assert find_unit_limits(LABELS, machine.reader, machine.facades) == named
