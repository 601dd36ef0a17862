"""Computes the facts that the rules read from a node's record, vitals and engines.

Capability labels say what the machine may use, vitals what is free now. Some labels are set only by operators:
`system_reserve_mb`, `memory_class`, `turboquant`, `turboquant_verified`, `turboquant_backends` (separated by commas),
`apple_fm`, `apple_fm_verified`.

Used by `index`, `explain/explanation` and the agent's roster.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

from ...capabilities.record.record import NodeCapabilities
from ...capabilities.values.engines import Engines
from ...capabilities.values.levels import pressure_level
from ..request.task import LLAMA_SERVER
from .facts import (
    DARWIN_PRESSURE,
    LINUX_PSI,
    MACHINE_KINDS,
    UNIFIED,
    AppleModel,
    Gpu,
    NodeFacts,
    Ollama,
    Resources,
    Status,
    TurboQuant,
)
from .node_record import NodeRecord, NodeVitals

_TOOL = "tool_"
_INTERFACES = {"nvidia": ("cuda",), "amd": ("rocm",), "apple": ("metal",)}

_NO_VITALS = NodeVitals()
_NO_ENGINES = Engines()
_OLLAMA = {(has, runs): Ollama(installed=has, running=runs) for has in (False, True) for runs in (False, True)}


class Inventory(NamedTuple):
    """The facts that follow from a node's capabilities alone. Memory in MiB; 0 is unknown.

    `usable_milli` (thousandths of a CPU) and `total_mb` are the amounts that work on the node may use.
    """

    usable_milli: int = 0
    total_mb: int = 0
    system_reserve_mb: int = 0
    memory_topology: str = ""
    memory_class: int = 0
    storage_class: str = ""
    gpus: tuple[Gpu, ...] = ()
    tools: tuple[str, ...] = ()
    turboquant: TurboQuant | None = None
    apple: AppleModel | None = None
    is_darwin: bool = False


_NO_INVENTORY = Inventory()


def inventory_of(have: NodeCapabilities | None) -> Inventory:
    """Returns the inventory for these capabilities. It is cached, because they change far less often than vitals."""
    if have is None:
        return _NO_INVENTORY
    inventory: Inventory | None = have.derived.get(Inventory)
    if inventory is None:
        is_unified = have.get("gpu_memory_unified") is True or any(group.unified for group in have.devices)
        inventory = have.derived[Inventory] = Inventory(
            usable_milli=_int_label(have, "cpu_usable_milli", 1000 * _int_label(have, "cpu_count")),
            total_mb=_int_label(have, "ram_limit_mb", _int_label(have, "ram_mb")),
            system_reserve_mb=_int_label(have, "system_reserve_mb"),
            memory_topology=UNIFIED if is_unified else "",
            memory_class=_int_label(have, "memory_class"),
            storage_class=_str_label(have, "disk_root_class"),
            gpus=_gpus(have),
            tools=_tools(tuple([key for key, value in have.labels.items() if value is True and key.startswith(_TOOL)])),
            turboquant=_turboquant(have),
            apple=_apple(have),
            is_darwin=have.get("os") == "darwin",
        )
    return inventory


def facts_of(record: NodeRecord, here: str) -> NodeFacts:
    """Returns the facts of a node as seen from the local node, whose id is `here`."""
    inventory, engines = inventory_of(record.capabilities), record.engines or _NO_ENGINES
    tools = tools_of(record, inventory)
    # Positional arguments are faster, here and in `resources_of`: Python passes more than 15 keywords through a dict.
    return NodeFacts(
        record.name or record.node_id,
        record.node_id,
        _status(record),
        record.node_id == here,
        resources_of(record, inventory),
        record.reserved,
        inventory.system_reserve_mb,
        tools,
        _OLLAMA["ollama" in tools, engines.ollama_running is True],
        engines.models,
        inventory.turboquant,
        inventory.apple,
        record.network_class,
        record.fast_link,
        record.state,
        record.schedulable,
        record.weight,
        record.unreachable,
        record.vitals_at,
        record,
    )


def _status(record: NodeRecord) -> Status:
    if record.state.is_gone:
        return Status.UNREACHABLE
    if record.capabilities is not None:
        return Status.COMPLETE
    return Status.PARTIAL if record.error is None else Status.ERROR


def tools_of(record: NodeRecord, inventory: Inventory) -> tuple[str, ...]:
    """Returns the installed tools. A running llama-server counts as installed."""
    runs = record.engines is not None and record.engines.llama_server_running and record.capabilities is not None
    return (*inventory.tools, LLAMA_SERVER) if runs and "llama_server" not in inventory.tools else inventory.tools


def resources_of(record: NodeRecord, inventory: Inventory) -> Resources | None:
    """Returns the hardware and load of a node; None if its capabilities are unknown."""
    if record.capabilities is None:
        return None
    vitals = record.vitals or _NO_VITALS
    some = vitals.psi_memory_some_avg10_centi
    stall = (some or 0) / 100
    source = DARWIN_PRESSURE if inventory.is_darwin and vitals.pressure is not None else ""
    # A fraction of a core can still run a task.
    cores = (inventory.usable_milli // 1000 or 1) if inventory.usable_milli > 0 else 0
    return Resources(
        cores,
        inventory.total_mb,
        vitals.ram_available_mb or 0,
        vitals.ram_available_mb is not None,
        vitals.pressure or pressure_level(some) or "",
        source if some is None else LINUX_PSI,
        stall,
        stall,
        (vitals.psi_memory_full_avg10_centi or 0) / 100,
        inventory.memory_topology,
        inventory.memory_class,
        (vitals.load1_centi or 0) / 100,
        inventory.storage_class,
        vitals.battery_percent,
        vitals.power_source,
        vitals.thermal_state or "",
        inventory.gpus,
    )


def _int_label(have: NodeCapabilities, key: str, default: int = 0) -> int:
    """Returns an Int label. A Bool does not count as an Int."""
    value = have.labels.get(key)
    return value if type(value) is int else default


def _str_label(have: NodeCapabilities, key: str) -> str:
    value = have.labels.get(key)
    return value if type(value) is str else ""


def _gpus(have: NodeCapabilities) -> tuple[Gpu, ...]:
    """Returns one `Gpu` per group of equal GPUs, as only the best is scored. Uses labels if no GPU is listed."""
    gpus = [_gpu(group.vendor or "", group.vram_mb or 0) for group in have.devices if group.kind == "gpu"]
    if not gpus and have.labels.get("gpu_nvidia") is True:
        return (_gpu("nvidia", _int_label(have, "gpu_vram_mb")),)
    return tuple(gpus)


@functools.lru_cache(MACHINE_KINDS)
def _gpu(vendor: str, vram_mb: int) -> Gpu:
    return Gpu(vendor=vendor, vram_mb=vram_mb, capabilities=_INTERFACES.get(vendor, ()))


@functools.lru_cache(MACHINE_KINDS)
def _tools(labels: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the tools that these labels name. Machines with the same tools share one tuple."""
    return tuple(key.removeprefix(_TOOL) for key in labels)


def _turboquant(have: NodeCapabilities) -> TurboQuant | None:
    if have.labels.get("turboquant") is not True:
        return None
    backends = _str_label(have, "turboquant_backends")
    return TurboQuant(
        supported=True,
        verified=have.labels.get("turboquant_verified") is True,
        backends=tuple(name.strip() for name in backends.split(",") if name.strip()),
    )


def _apple(have: NodeCapabilities) -> AppleModel | None:
    if have.labels.get("apple_fm") is not True:
        return None
    return AppleModel(available=True, verified=have.labels.get("apple_fm_verified") is True)
