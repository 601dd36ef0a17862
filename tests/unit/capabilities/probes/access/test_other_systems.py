"""macOS, with the answers of its sysctl."""

import attrs
import pytest
from shoal.agent.node.vitals import to_gossip_vitals, to_placement_vitals
from shoal.capabilities import gpu_check
from shoal.capabilities.probes.access import other_systems
from shoal.capabilities.survey import sample_vitals


@pytest.fixture
def sysctl(monkeypatch):
    values = {"hw.optional.arm64": b"\1\0\0\0"}
    monkeypatch.setattr(other_systems, "_sysctl", values.get)
    monkeypatch.setattr(other_systems.sys, "platform", "darwin")
    return values


@pytest.mark.parametrize(("level", "pressure"), [(1, "none"), (2, "medium"), (4, "high"), (3, None)])
def test_macos_memory_pressure_level_is_mapped_to_the_pressure_metric(fake_machine, sysctl, level, pressure):
    sysctl["kern.memorystatus_vm_pressure_level"] = level.to_bytes(4, "little")
    machine = fake_machine({"uname": {"sysname": "Darwin"}, "call:psutil": other_systems.read_basic_facts()})
    assert to_placement_vitals(to_gossip_vitals(sample_vitals(machine.reader, machine.facades), 0)).pressure == pressure


def test_boot_id_is_the_session_uuid_or_falls_back_to_boot_time(sysctl, monkeypatch):
    monkeypatch.setattr(other_systems.psutil, "boot_time", lambda: 1700000000.2)
    assert other_systems.boot_session_id() == "booted at 1700000000"
    sysctl["kern.bootsessionuuid"] = b"5E6F-FEBE\0"
    assert other_systems.boot_session_id() == "5E6F-FEBE"


@pytest.mark.parametrize(("wired", "metal", "usable"), [(0, None, 98304), (0, 110100, 110100), (114688, 98304, 114688)])
def test_apple_gpu_memory_is_the_wired_limit_or_the_metal_default(
    fake_machine, sysctl, monkeypatch, wired, metal, usable
):
    sysctl["iogpu.wired_limit_mb"] = wired.to_bytes(4, "little")
    monkeypatch.setattr(other_systems, "_default_metal_memory_limit_mb", lambda: metal)
    machine = fake_machine({"uname": {"sysname": "Darwin"}, "call:psutil": {"apple_silicon": True, "ram_mb": 131072}})
    facades = attrs.evolve(machine.facades, metal_memory_mb=other_systems.metal_memory_mb)
    assert [gpu.memory_mb for gpu in gpu_check.scan_gpus(machine.reader, facades).gpus] == [usable]
