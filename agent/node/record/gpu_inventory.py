"""What the agent believes about its GPUs after all looks so far. It is a value, and reads no clock and no driver.

A look can be wrong, and ending a claim ends somebody's job. So a device that is missing is in one of three states:

- In doubt: the look had an error that may pass. Nothing changes yet.
- Withdrawn: it leaves the record and gets no new claim. Its claims go on while only its driver is silent. For
  example, NVML refuses to start after an upgrade of its package, and running jobs do not notice.
- Gone: its driver says that it is lost, answers without it, or has failed for this card through all the doubt.

A card that is gone by a fault of its own is still listed among the `devices`, as faulty. A card that fell off the bus
before the agent started was never among them, so only `shoal doctor` shows it.

`NodeRecordManager` keeps it in its `RecordLayers`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import attrs

from ....capabilities.gpu_check import Condition, Fault, GpuLook
from ....capabilities.survey import DetectedGpu
from ....capabilities.values.values import CapValue
from ..gpus import GpuDevice

# A doubt lasts for at least this many looks and seconds. Both count, because claims and `shoal doctor` cause looks.
DOUBT_LOOKS = 3
DOUBT_SECONDS = 15.0
# A device that comes back for the second time must answer for this many seconds before it gets work. The time
# doubles with each further loss.
PROBATION_SECONDS = 120.0
# Seconds after which losses, and devices that have not come back, are forgotten. Also the longest probation.
MEMORY_SECONDS = 3600.0

# Facts that a look can fail to read. The earlier value stays then, so that the device does not change.
_LASTING = (
    "name", "uuid", "vram_mb", "reserved_mb", "free_mb", "shared_mb", "compute", "numa", "mig", "unified", "integrated",
    "links",
)  # fmt: skip
# NVML's error after an upgrade of the driver's packages. It does not pass, and every new process fails with it.
_MISMATCH = "nvml:18"
_UPGRADED = Condition("admits no process: driver and library differ in version")
_NEEDS_RESET = "nvml:16"


@attrs.frozen(kw_only=True)
class _KnownGpu:
    """One device. `gpu`: as it last answered. `since`: when it last began or ceased to answer."""

    gpu: DetectedGpu
    identity: str
    since: float
    number: int | None = None
    misses: int = 0
    losses: int = 0
    is_listed: bool = True
    is_gone: bool = False
    loss: str = ""
    """The fault to show while it is gone; empty if it was removed on purpose, or with its whole driver."""

    def after_detected(self, gpu: DetectedGpu, now: float, *, skip_probation: bool) -> _KnownGpu:
        lasting = {name: getattr(self.gpu, name) for name in _LASTING if getattr(gpu, name) is None}
        # The numbers in CUDA_VISIBLE_DEVICES mean the cards that had them at first.
        gpu = attrs.evolve(gpu, **lasting, is_allowed=self.gpu.is_allowed)
        gpu = attrs.evolve(gpu, links=None) if skip_probation else gpu
        since = now if self.misses else self.since
        losses = 0 if skip_probation or now - since >= MEMORY_SECONDS else self.losses
        is_listed = self.is_listed or losses < 2 or now - since >= PROBATION_SECONDS * 2 ** (losses - 2)
        return attrs.evolve(
            self, gpu=gpu, since=since, misses=0, losses=losses, is_listed=is_listed, is_gone=False, loss=""
        )

    def after_missing(self, fault: Fault | None, now: float, *, is_planned: bool) -> _KnownGpu:
        entry = attrs.evolve(self, misses=self.misses + 1, since=self.since if self.misses else now)
        may_pass = fault in (Fault.FAILING, Fault.SILENT)
        if may_pass and (entry.misses < DOUBT_LOOKS or now - entry.since < DOUBT_SECONDS):
            return entry
        losses = self.losses + (self.is_listed and not is_planned)
        return attrs.evolve(entry, losses=losses, is_listed=False, is_gone=self.is_gone or fault is not Fault.SILENT)

    def is_same_gpu(self, gpu: DetectedGpu) -> bool:
        """Compares by uuid. If a driver has none, or did not tell it this time, compares by place."""
        known = self.gpu
        if known.uuid is not None and gpu.uuid is not None:
            return known.uuid == gpu.uuid
        return known.place == gpu.place

    def with_measurement(self, now: DetectedGpu) -> _KnownGpu:
        gpu = self.gpu
        free_mb = gpu.free_mb if now.free_mb is None else now.free_mb
        links = gpu.links if now.links is None else now.links
        # A measurement can end the certainty of the numbers. Only a look, which reads the PCI bus, can restore it.
        number = gpu.cuda_number if gpu.cuda_number == now.cuda_number else None
        if (free_mb, now.condition, links, number) == (gpu.free_mb, gpu.condition, gpu.links, gpu.cuda_number):
            return self
        gpu = attrs.evolve(gpu, free_mb=free_mb, condition=now.condition, links=links, cuda_number=number)
        return attrs.evolve(self, gpu=gpu)

    def without_exited_processes(self, is_running: Callable[[int], bool]) -> _KnownGpu:
        gpu, listed = self.gpu, self.gpu.condition.processes
        # A process without a user was never visible, as in another container. So its absence says nothing.
        left = tuple(each for each in listed if each.uid is None or is_running(each.pid))
        if left == listed or gpu.free_mb is None:
            return self
        freed_mb = min(gpu.used_mb or 0, sum(each.memory_mb or 0 for each in listed if each not in left))
        condition = gpu.condition._replace(processes=left, utilisation=None)
        return attrs.evolve(self, gpu=attrs.evolve(gpu, free_mb=gpu.free_mb + freed_mb, condition=condition))

    def to_device(self, number: int, machine: tuple[str | None, ...], look: GpuLook) -> GpuDevice:
        gpu = self.gpu
        is_upgraded = self.misses and gpu.source == "NVML" and look.labels.get("gpu_error") == _MISMATCH
        return GpuDevice(
            number, gpu.group(), gpu.uuid, identity=self.identity, name=gpu.name, parent=gpu.parent,
            selector=_visible_devices_selector(gpu), used_mb=gpu.used_mb, address=gpu.address, machine_vendors=machine,
            cuda_number=None if self.misses else gpu.cuda_number, links=gpu.links or (),
            condition=_UPGRADED if is_upgraded else gpu.condition, own_mb=gpu.own_mb,
        )  # fmt: skip

    def to_lost_device(self, number: int) -> GpuDevice:
        gpu = self.gpu
        return GpuDevice(
            number, gpu.group(), gpu.uuid, identity=self.identity, name=gpu.name, parent=gpu.parent,
            address=gpu.address, condition=Condition(self.loss), is_lost=True,
        )  # fmt: skip


@attrs.frozen
class GpuInventory:
    """The devices seen lately, and the last look. `labels`: those of the drivers."""

    _entries: tuple[_KnownGpu, ...] = ()
    look: GpuLook = attrs.field(factory=GpuLook)
    labels: Mapping[str, CapValue] = attrs.field(factory=dict[str, CapValue])

    @property
    def listed_gpus(self) -> dict[str, DetectedGpu]:
        """The GPUs of the record, by identity."""
        return {entry.identity: entry.gpu for entry in self._entries if entry.is_listed}

    @property
    def devices(self) -> tuple[GpuDevice, ...]:
        """The GPUs that can be claimed, and those that are lost, by number."""
        offered = (entry for entry in self._entries if entry.is_listed and entry.gpu.is_allowed)
        machine = tuple(entry.gpu.vendor for entry in self._entries if entry.number is not None and not entry.is_gone)
        devices = [entry.to_device(entry.number, machine, self.look) for entry in offered if entry.number is not None]
        return tuple(sorted([*devices, *self._lost_devices()], key=lambda device: device.index))

    def _lost_devices(self) -> Iterator[GpuDevice]:
        """Yields each lost GPU, unless another has taken its number or its slot."""
        numbers = {entry.number for entry in self._entries if not entry.is_gone}
        cards = {entry.gpu.card for entry in self._entries if not entry.is_gone}
        for entry in self._entries:
            is_replaced = entry.number in numbers or entry.gpu.card in cards
            if entry.is_gone and entry.loss and entry.gpu.is_allowed and entry.number is not None and not is_replaced:
                numbers.add(entry.number)
                yield entry.to_lost_device(entry.number)

    @property
    def responsive_gpus(self) -> list[DetectedGpu]:
        """The GPUs of the last look, with all that is known of them."""
        return [entry.gpu for entry in self._entries if not entry.misses]

    @property
    def is_empty(self) -> bool:
        return not self._entries

    @property
    def has_unconfirmed_loss(self) -> bool:
        return any(entry.is_listed and entry.misses for entry in self._entries)

    @property
    def on_probation(self) -> tuple[str, ...]:
        """The identities of devices that answer again, and get no work yet."""
        return tuple(entry.identity for entry in self._entries if not entry.is_listed and not entry.misses)

    def is_gone(self, identity: str) -> bool:
        """Returns True if no job can still run on this device. An unknown device may belong to a silent driver."""
        known = next((entry for entry in self._entries if entry.identity == identity), None)
        return known.is_gone if known is not None else set(self.look.faults.values()) <= {Fault.LOST}

    def agrees_on_gone_gpus(self, other: GpuInventory) -> bool:
        """Returns True if `is_gone` answers as it does for `other`."""
        identities = ["", *(entry.identity for entry in (*self._entries, *other._entries))]
        return all(self.is_gone(identity) == other.is_gone(identity) for identity in identities)

    def after_scan(self, look: GpuLook, now: float, *, skip_probation: bool = False) -> GpuInventory:
        """Returns the inventory after one more look. `skip_probation`: an operator asked for the look."""
        new, entries = list(look.gpus), list[_KnownGpu]()
        cards = {gpu.card for gpu in look.gpus}
        # Listed devices choose first: a card without a uuid is not taken for one that had its place earlier.
        for entry in sorted(self._entries, key=lambda entry: not entry.is_listed):
            if (gpu := next(filter(entry.is_same_gpu, new), None)) is not None:
                new.remove(gpu)
                entries.append(entry.after_detected(gpu, now, skip_probation=skip_probation))
                continue
            fault, loss = (
                look.fault_of(entry.gpu),
                _describe_driver_fault(look, entry.gpu.vendor or "", entry.gpu.number),
            )
            if entry.is_listed or not entry.misses or now - entry.since < MEMORY_SECONDS or loss:
                is_planned = fault is None and entry.gpu.card in cards
                if fault is None and not is_planned and not skip_probation:
                    loss = _describe_disappearance(look, entry)
                entries.append(attrs.evolve(entry.after_missing(fault, now, is_planned=is_planned), loss=loss))
        # A card that failed to say that it is divided looks like a new, whole one.
        unsure = {entry.gpu.card for entry in entries if entry.misses and not entry.is_gone}
        new = [gpu for gpu in new if gpu.card not in unsure or look.fault_of(gpu) is None]
        entries += [_KnownGpu(gpu=gpu, identity=gpu.identity, since=now) for gpu in new]
        cards_counted = look.labels.get("gpu_physical_count")
        result = GpuInventory(
            _assign_numbers(entries, cards_counted if type(cards_counted) is int else 0), look, look.labels
        )
        return attrs.evolve(result, labels={**self.labels, **look.labels}) if result.has_unconfirmed_loss else result

    def with_measurements(self, gpus: Mapping[str, DetectedGpu]) -> GpuInventory:
        """Returns the inventory with the result of `gpu_check.measure_gpus`."""
        entries = (
            entry.with_measurement(now) if (now := gpus.get(entry.gpu.identity)) else entry for entry in self._entries
        )
        return GpuInventory(tuple(entries), self.look, self.labels)

    def without_exited_processes(self, is_running: Callable[[int], bool]) -> GpuInventory:
        """Returns the inventory without the processes that have ended since, and without their memory."""
        return GpuInventory(
            tuple(entry.without_exited_processes(is_running) for entry in self._entries), self.look, self.labels
        )


def _visible_devices_selector(gpu: DetectedGpu) -> str:
    """Returns the value for `GpuDevice.selector`.

    CUDA reads a text without `GPU-` or `MIG-` as a number, and a Jetson's NVML gives a uuid without such a prefix.
    """
    if not gpu.uuid or (gpu.vendor == "nvidia" and not gpu.uuid.startswith(("GPU-", "MIG-"))):
        return str(gpu.number)
    return gpu.uuid


def _describe_driver_fault(look: GpuLook, vendor: str, number: int) -> str:
    """Returns the fault of a card that its driver counts but cannot use; empty for any other card."""
    match look.faults.get((vendor, number)):
        case Fault.LOST:
            return "needs a reset" if look.labels.get("gpu_error") == _NEEDS_RESET else "has fallen off the bus"
        case Fault.FAILING:
            return "does not answer; it may have fallen off the bus"
        case _:
            return ""


def _describe_disappearance(look: GpuLook, entry: _KnownGpu) -> str:
    """Returns the fault of a device that is missing although its driver reports no error."""
    if not entry.is_listed and not entry.loss:  # as after an operator's reload
        return ""
    if entry.gpu.vendor == "nvidia" and entry.gpu.number in look.empty_mig_cards:
        return "has disappeared; its card is in MIG mode without instances"
    if entry.is_listed:
        return "has disappeared; it may have fallen off the bus"
    return entry.loss


def _assign_numbers(entries: Sequence[_KnownGpu], nvidia_cards: int) -> tuple[_KnownGpu, ...]:
    """Gives a number to each device that `gpu_count` counts. A device keeps its number until it is gone.

    The cards of the first vendor get their driver's numbers, and the first slice of a card gets the card's number.
    All others get the next free numbers after the last card. Processor graphics beside a card get none, even while the
    card is withdrawn: work that asks for a GPU on that machine means the card.
    """
    has_card = any(not entry.gpu.integrated for entry in entries)
    counted = [entry for entry in entries if not entry.is_gone and not (has_card and entry.gpu.integrated)]
    numbers: dict[str, int] = {}

    def give(entry: _KnownGpu, choices: Iterable[int | None]) -> None:
        if entry.identity not in numbers:
            number = next((number for number in choices if number is not None and number not in numbers.values()), None)
            numbers.update({} if number is None else {entry.identity: number})

    for entry in counted:
        give(entry, [entry.number])
    for entry in counted:
        is_first_vendor = entry.gpu.vendor == ("nvidia" if nvidia_cards else counted[0].gpu.vendor)
        give(entry, [entry.gpu.number] if is_first_vendor else [])
    for entry in counted:
        give(entry, itertools.count(nvidia_cards))
    return tuple(
        attrs.evolve(entry, number=entry.number if entry.is_gone else numbers.get(entry.identity)) for entry in entries
    )
