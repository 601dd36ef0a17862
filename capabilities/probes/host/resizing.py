"""Notices that a running machine was resized, as a container or a virtual machine can be.

`survey` offers it to the agent, which looks several times a minute. So a look reads only a few files.
"""

from typing import NamedTuple

from ...values.values import CapValue
from ..access.probe import ProbeRun
from . import cgroup, cpu, memory
from .platform import container_kind


class MachineSize(NamedTuple):
    """The kernel's figures that the labels for CPUs and memory follow from. `memory_bytes` is 0 if unknown.

    `cpus`: the online CPUs, the cpuset and the quota, only to be compared. The CPU affinity is left out, because a
    program that embeds the agent may pin its threads at any time.
    """

    memory_bytes: int = 0
    memory_limits: tuple[cgroup.MemoryLimit, ...] = ()
    cpus: tuple[object, ...] = ()


def read_machine_size(probe: ProbeRun) -> MachineSize:
    groups = cgroup.find_cgroups(probe)
    cpus = (
        probe.read_range_list(cgroup.ONLINE_CPUS),
        cgroup.read_cpuset(probe, groups),
        cgroup.cpu_quota_milli(probe, groups),
    )
    return MachineSize(memory.read_meminfo(probe).get("MemTotal", 0), tuple(cgroup.memory_limits(probe, groups)), cpus)


def detect_resize(probe: ProbeRun, before: MachineSize) -> tuple[MachineSize, dict[str, CapValue]]:
    """Returns the present size and, if that differs from `before`, the labels for CPUs and memory."""
    size = read_machine_size(probe)
    if probe.warnings or not size.memory_bytes:  # a limit that cannot be read now would look like no limit
        return before, {}
    if size.memory_bytes < before.memory_bytes and container_kind(probe)[0] is None:
        size = size._replace(memory_bytes=before.memory_bytes)  # a balloon driver lowers MemTotal all the time
    if size != before:
        cpu.detect(probe)
        cgroup.detect(probe)
        memory.set_ram_labels(probe, size.memory_bytes, size.memory_limits)
    return size, probe.labels
