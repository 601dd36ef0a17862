"""The single GPUs of this node that can be claimed, and the environment variables that select them.

A node's record lists groups of identical devices, which is enough to match requirements. A claim takes single devices.

`NodeRecordManager` lists them, and the ledger chooses among them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import attrs

from ...capabilities.gpu_check import Condition
from ...capabilities.support.phrases import format_mb
from ...capabilities.values.devices import DeviceGroup, minor_cards

# Level Zero reads an empty mask as "all devices", and skips numbers that no device has.
_NO_INTEL_DEVICE = "9999"
_NO_VULKAN = {"GGML_VK_VISIBLE_DEVICES": "", "OLLAMA_VULKAN": "0"}


def _default_identity(device: GpuDevice) -> str:
    return device.uuid or f"gpu-{device.index}"


def _default_selector(device: GpuDevice) -> str:
    return device.uuid or str(device.index)


@attrs.frozen
class GpuDevice:
    """One GPU, or one slice of a card. `group` describes its hardware, as a `DeviceGroup` with a count of 1."""

    index: int
    """The driver's number, where that is unique on the node. It does not change while the agent runs."""
    group: DeviceGroup
    uuid: str | None = None
    identity: str = attrs.field(default=attrs.Factory(_default_identity, takes_self=True), kw_only=True)
    """The uuid, else the PCI address (and partition), else vendor and number. It outlives the agent."""
    name: str | None = attrs.field(default=None, kw_only=True)
    """The model, as the driver names it."""
    parent: str | None = attrs.field(default=None, kw_only=True)
    """The identity of the card, if this device is a slice."""
    selector: str = attrs.field(default=attrs.Factory(_default_selector, takes_self=True), kw_only=True)
    """The device's name in the environment variable of its vendor."""
    used_mb: int | None = attrs.field(default=None, kw_only=True)
    """The part of `group.memory_mb` that was in use at the last measurement; None if unknown."""
    own_mb: int = attrs.field(default=0, kw_only=True)
    """The part of a unified GPU's memory that the firmware has set aside for it."""
    is_lost: bool = attrs.field(default=False, kw_only=True)
    """True for a GPU that no longer answers. It is listed only so that users see its fault."""
    condition: Condition = attrs.field(factory=Condition, kw_only=True)
    """Health, load and processes at the last measurement."""
    address: str | None = attrs.field(default=None, kw_only=True)
    """The card's place on the PCI bus."""
    cuda_number: int | None = attrs.field(default=None, kw_only=True)
    links: tuple[tuple[str, int], ...] = attrs.field(default=(), kw_only=True)
    """The identities of other cards, each with a score of the link to it."""
    machine_vendors: tuple[str | None, ...] = attrs.field(default=(), kw_only=True)
    """The vendor of each GPU of the machine, also of this one, and of those that cannot be claimed."""

    def matches_name(self, name: int | str) -> bool:
        """Returns True if the given number, uuid or identity names this device."""
        return name == self.index if isinstance(name, int) else name in (self.uuid, self.identity)

    def matches_any_name(self, names: Sequence[int | str]) -> bool:
        """Returns True if one of the names means this device, or the card of this slice. A uuid may be shortened."""
        is_begun = any(is_uuid_prefix(name, (self.uuid, self.parent)) for name in names)
        return is_begun or self.parent in names or any(map(self.matches_name, names))


def is_uuid_prefix(name: int | str, uuids: Iterable[str | None]) -> bool:
    """Returns True if the name is the beginning of one of these uuids, as CUDA_VISIBLE_DEVICES allows."""
    text = str(name).upper()
    return text.startswith(("GPU-", "MIG-")) and any(uuid.upper().startswith(text) for uuid in uuids if uuid)


def describe_minor_gpus(devices: Sequence[GpuDevice], reserved: Sequence[int | str]) -> str:
    """Names the minor cards that can be claimed, and how to keep them out; "" without any. `reserved`: the setting."""
    minor = minor_cards(device.group for device in devices if not device.is_lost)
    cards = [device for device in devices if device.group in minor and not device.matches_any_name(reserved)]
    if not cards:
        return ""
    names = (f"GPU {card.index} ({card.name or 'unknown'}, {format_mb(card.group.vram_mb or 0)})" for card in cards)
    return (
        f"work without a size gets {' or '.join(names)} only when no larger card is free;"
        f" to keep all work off, add {', '.join(str(card.index) for card in cards)} to reserve.gpus"
    )


def gpu_environment(devices: Sequence[GpuDevice]) -> dict[str, str]:
    """Returns the variables that show a program these devices, which are of one vendor, and hide other GPUs."""
    # Ray refuses ROCR_VISIBLE_DEVICES without HIP_VISIBLE_DEVICES, and PyTorch counts it as one GPU if it is empty.
    no_amd = {"ROCR_VISIBLE_DEVICES": "", "HIP_VISIBLE_DEVICES": ""}
    no_intel = {"ZE_AFFINITY_MASK": _NO_INTEL_DEVICE}
    if not devices:
        return {"CUDA_VISIBLE_DEVICES": "", **no_amd, **no_intel, **_NO_VULKAN}
    selectors = ",".join(device.selector for device in devices)
    # Programs that support both vendors may compare HIP's variable with CUDA's, so it is set only where it is needed.
    hidden = {"CUDA_VISIBLE_DEVICES": "", "ROCR_VISIBLE_DEVICES": "", **no_intel}
    hidden |= no_amd if "amd" in devices[0].machine_vendors else {}
    match devices[0].group.vendor:
        case "nvidia" | None:
            own = hidden | {"CUDA_VISIBLE_DEVICES": selectors}
        case "amd":
            # HIP's numbers count within what ROCr has left. HIP also reads CUDA_VISIBLE_DEVICES, so that is not set.
            within = ",".join(map(str, range(len(devices))))
            own = {"ROCR_VISIBLE_DEVICES": selectors, "HIP_VISIBLE_DEVICES": within, **no_intel}
        case "intel":
            # In the other hierarchies, the mask numbers tiles and not cards.
            own = hidden | {"ZE_AFFINITY_MASK": selectors, "ZE_FLAT_DEVICE_HIERARCHY": "COMPOSITE"}
        case _:
            own = hidden
    return own | _vulkan_environment(devices)


def _vulkan_environment(devices: Sequence[GpuDevice]) -> dict[str, str]:
    """Keeps Vulkan, which ignores the vendors' variables, away from the GPUs of others.

    Its numbers depend on the loader and the display, so they cannot be used. Mesa, which has the drivers for AMD and
    Intel, can show one card by its address. Otherwise ollama and llama.cpp must use the vendor's own runtime.
    """
    first = devices[0]
    if len(devices) >= len(first.machine_vendors) and first.parent is None:
        return {}
    if len(devices) == 1 and first.group.vendor in ("amd", "intel") and first.address and first.parent is None:
        return {"DRI_PRIME": f"pci-{first.address.replace(':', '_').replace('.', '_')}!"}
    return _NO_VULKAN


def cuda_numbers(devices: Sequence[GpuDevice]) -> list[int] | None:
    """Returns the numbers of these devices for CUDA, in the order of the PCI bus; None unless all are certain."""
    numbers = [device.cuda_number for device in devices if device.cuda_number is not None]
    return numbers if numbers and len(numbers) == len(devices) else None


def expand_gpu_groups(groups: Iterable[DeviceGroup], name: str | None = None) -> tuple[GpuDevice, ...]:
    """Expands the GPU groups of a record into single devices. Used for simulated nodes, which detect no GPUs."""
    single = [attrs.evolve(group, count=1) for group in groups if group.kind == "gpu" for _ in range(group.count)]
    machine = tuple(group.vendor for group in single)
    return tuple(GpuDevice(index, group, name=name, machine_vendors=machine) for index, group in enumerate(single))
