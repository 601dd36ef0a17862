"""Describes the individual GPUs of this node that can be claimed, and the environment variables that select them.

A node gossips its GPUs as groups of identical devices, which is enough to match requirements. A claim, however, is
granted on individual devices. `NodeRecordManager` lists those devices, and `claims/ledger` chooses among them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import attrs

from ...capabilities.gpu_check import Condition
from ...capabilities.support.phrases import format_mb
from ...capabilities.values.devices import DeviceGroup, minor_cards

# A device number that matches no Intel GPU, used to hide them all. An empty ZE_AFFINITY_MASK would not work, because
# Level Zero reads it as "all devices".
_NO_INTEL_DEVICE = "9999"
_HIDE_INTEL_GPUS = {"ZE_AFFINITY_MASK": _NO_INTEL_DEVICE}
# The environment variables that hide all AMD GPUs from a program. Both are needed: with only ROCR_VISIBLE_DEVICES, Ray
# refuses to run, and PyTorch still counts one GPU.
_HIDE_AMD_GPUS = {"ROCR_VISIBLE_DEVICES": "", "HIP_VISIBLE_DEVICES": ""}
_NO_VULKAN = {"GGML_VK_VISIBLE_DEVICES": "", "OLLAMA_VULKAN": "0"}


def _default_gpu_identity(device: GpuDevice) -> str:
    return device.uuid or f"gpu-{device.index}"


def _default_visible_devices_value(device: GpuDevice) -> str:
    return device.uuid or str(device.index)


@attrs.frozen
class GpuDevice:
    """One GPU, or one partition of a GPU (such as a MIG slice). `group` describes its hardware, with a count of 1."""

    index: int
    """The GPU's number on this node, stable while the agent runs. It equals the driver's index if that is unique."""
    group: DeviceGroup
    uuid: str | None = None
    identity: str = attrs.field(default=attrs.Factory(_default_gpu_identity, takes_self=True), kw_only=True)
    """An id that is stable across restarts: the GPU's UUID if it has one.

    Without a UUID, the id is built from the PCI address and partition, or as a last resort from the vendor and index.
    """
    name: str | None = attrs.field(default=None, kw_only=True)
    """The GPU's model name, as the driver reports it."""
    parent: str | None = attrs.field(default=None, kw_only=True)
    """If this device is a partition of a GPU, the identity of the whole GPU."""
    selector: str = attrs.field(default=attrs.Factory(_default_visible_devices_value, takes_self=True), kw_only=True)
    """The value that selects this device in its vendor's environment variable, such as CUDA_VISIBLE_DEVICES."""
    used_mb: int | None = attrs.field(default=None, kw_only=True)
    """The GPU memory in MiB that was in use at the last measurement; None if unknown."""
    own_mb: int = attrs.field(default=0, kw_only=True)
    """For a GPU that shares system memory, the MiB that the firmware has set aside for the GPU alone."""
    is_lost: bool = attrs.field(default=False, kw_only=True)
    """True if the GPU no longer responds. Such a GPU stays listed only so that users can see its fault."""
    condition: Condition = attrs.field(factory=Condition, kw_only=True)
    """The GPU's health, load and processes at the last measurement."""
    address: str | None = attrs.field(default=None, kw_only=True)
    """The GPU's PCI bus address."""
    cuda_number: int | None = attrs.field(default=None, kw_only=True)
    links: tuple[tuple[str, int], ...] = attrs.field(default=(), kw_only=True)
    """The GPU's interconnects, such as NVLink, as pairs of (id of the GPU at the other end, score of the link)."""
    machine_vendors: tuple[str | None, ...] = attrs.field(default=(), kw_only=True)
    """The vendor of every GPU in the machine, including this GPU and GPUs that cannot be claimed."""

    def matches_name(self, name: int | str) -> bool:
        """Returns True if `name` is this device's index, UUID or identity."""
        return name == self.index if isinstance(name, int) else name in (self.uuid, self.identity)

    def matches_any_name(self, names: Sequence[int | str]) -> bool:
        """Returns True if any of `names` refers to this device, or to the GPU of which this device is a partition.

        A UUID may be abbreviated to a prefix.
        """
        matches_uuid_prefix = any(is_uuid_prefix(name, (self.uuid, self.parent)) for name in names)
        return matches_uuid_prefix or self.parent in names or any(map(self.matches_name, names))


def is_uuid_prefix(name: int | str, uuids: Iterable[str | None]) -> bool:
    """Returns True if `name` is a prefix of one of the GPU UUIDs. CUDA_VISIBLE_DEVICES accepts such abbreviations."""
    text = str(name).upper()
    return text.startswith(("GPU-", "MIG-")) and any(uuid.upper().startswith(text) for uuid in uuids if uuid)


def format_hint_to_exclude_small_gpus(devices: Sequence[GpuDevice], reserved: Sequence[int | str]) -> str:
    """Returns a hint that tells the operator how to keep work off small GPUs, such as a display card.

    A GPU is small if it has far less memory than the node's largest GPU. `reserved` names the GPUs that already get no
    work (the setting `reserve.gpus`). Returns "" if no other GPU is small.
    """
    minor = minor_cards(device.group for device in devices if not device.is_lost)
    cards = [device for device in devices if device.group in minor and not device.matches_any_name(reserved)]
    if not cards:
        return ""
    names = (f"GPU {card.index} ({card.name or 'unknown'}, {format_mb(card.group.vram_mb or 0)})" for card in cards)
    return (
        f"work without a size gets {' or '.join(names)} only when no larger card is free;"
        f" to keep all work off, add {', '.join(str(card.index) for card in cards)} to reserve.gpus"
    )


def gpu_visibility_env_vars(devices: Sequence[GpuDevice]) -> dict[str, str]:
    """Returns the environment variables that let a program see only the given GPUs, which must all have one vendor."""
    if not devices:
        return {"CUDA_VISIBLE_DEVICES": "", **_HIDE_AMD_GPUS, **_HIDE_INTEL_GPUS, **_NO_VULKAN}
    selectors = ",".join(device.selector for device in devices)
    hide_all = _env_vars_to_hide_all_gpus(devices[0].machine_vendors)
    match devices[0].group.vendor:
        case "nvidia" | None:
            variables = hide_all | {"CUDA_VISIBLE_DEVICES": selectors}
        case "amd":
            # AMD's HIP library sees only the GPUs in ROCR_VISIBLE_DEVICES, and renumbers them from 0. HIP also reads
            # CUDA_VISIBLE_DEVICES, so leave that variable unset.
            hip_indexes = ",".join(map(str, range(len(devices))))
            variables = {"ROCR_VISIBLE_DEVICES": selectors, "HIP_VISIBLE_DEVICES": hip_indexes, **_HIDE_INTEL_GPUS}
        case "intel":
            # An Intel GPU can consist of several tiles. With COMPOSITE, the numbers in ZE_AFFINITY_MASK mean whole
            # GPUs, not tiles.
            variables = hide_all | {"ZE_AFFINITY_MASK": selectors, "ZE_FLAT_DEVICE_HIERARCHY": "COMPOSITE"}
        case _:
            variables = hide_all
    return variables | _vulkan_visibility_env_vars(devices)


def _env_vars_to_hide_all_gpus(machine_vendors: Sequence[str | None]) -> dict[str, str]:
    variables = {"CUDA_VISIBLE_DEVICES": "", "ROCR_VISIBLE_DEVICES": "", **_HIDE_INTEL_GPUS}
    # Programs that support both NVIDIA and AMD may compare HIP_VISIBLE_DEVICES with CUDA_VISIBLE_DEVICES. So set
    # HIP_VISIBLE_DEVICES only if the machine has an AMD GPU to hide.
    if "amd" in machine_vendors:
        variables |= _HIDE_AMD_GPUS
    return variables


def _vulkan_visibility_env_vars(devices: Sequence[GpuDevice]) -> dict[str, str]:
    """Returns the environment variables that keep a program from reaching any GPU but `devices` through Vulkan.

    Vulkan ignores variables such as CUDA_VISIBLE_DEVICES, and its own device numbers are unusable, because they depend
    on the loader and the display.
    """
    first = devices[0]
    # Hide nothing if the program may use every GPU of the machine.
    if len(devices) >= len(first.machine_vendors) and first.parent is None:
        return {}
    # For a single AMD or Intel GPU, let the Mesa drivers select the GPU by its PCI address.
    if len(devices) == 1 and first.group.vendor in ("amd", "intel") and first.address and first.parent is None:
        return {"DRI_PRIME": f"pci-{first.address.replace(':', '_').replace('.', '_')}!"}
    # Vulkan cannot be limited to these GPUs, so turn it off for Ollama and llama.cpp. They must then use the vendor's
    # own API, such as CUDA.
    return _NO_VULKAN


def cuda_device_indexes(devices: Sequence[GpuDevice]) -> list[int] | None:
    """Returns the CUDA index of each device, or None if there is no device or any index is unknown.

    The indexes are those that CUDA uses when it sorts the GPUs by PCI address.
    """
    numbers = [device.cuda_number for device in devices if device.cuda_number is not None]
    return numbers if numbers and len(numbers) == len(devices) else None


def expand_gpu_groups(groups: Iterable[DeviceGroup], name: str | None = None) -> tuple[GpuDevice, ...]:
    """Expands groups of identical GPUs into individual devices. This is for simulated nodes, which detect no GPUs."""
    single_gpus = [attrs.evolve(group, count=1) for group in groups if group.kind == "gpu" for _ in range(group.count)]
    vendors = tuple(group.vendor for group in single_gpus)
    return tuple(GpuDevice(index, group, name=name, machine_vendors=vendors) for index, group in enumerate(single_gpus))
