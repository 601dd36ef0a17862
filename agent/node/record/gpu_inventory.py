"""Tracks the state of this node's GPUs across scans. The inventory is immutable, and reads no clock or driver.

A scan (`GpuLook`) can be wrong, and revoking a claim on a GPU ends somebody's job. So a GPU that a scan misses is in
one of three states:

- Unconfirmed loss: the scan had an error that may be transient. Nothing changes yet.
- Withdrawn: the GPU is no longer advertised to other nodes, and gets no new claims. Its existing claims continue as
  long as the only problem is a driver that cannot be queried. For example, NVML refuses to start after an upgrade of
  its package, but running jobs do not notice.
- Gone: the driver reports the GPU as lost, responds without listing it, or has kept failing for this GPU until the
  loss was confirmed.

A GPU that is gone through a fault of its own still appears in `devices`, as faulty. A GPU that fell off the bus before
the agent started was never detected, so only `shoal doctor` shows it.

`NodeRecordManager` keeps the inventory in its `RecordLayers`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import attrs

from ....capabilities.gpu_check import Condition, Fault, GpuLook
from ....capabilities.survey import DetectedGpu
from ....capabilities.values.values import CapValue
from ..gpus import GpuDevice

# The thresholds for taking a GPU out of service after a driver error, which may be transient. The GPU must have been
# missing for both this many scans and this many seconds. Counting scans alone would be too quick, because claims and
# `shoal doctor` trigger extra scans.
SCANS_TO_CONFIRM_LOSS = 3
SECONDS_TO_CONFIRM_LOSS = 15.0
# The initial backoff for a flapping GPU. After its second dropout, a GPU must keep responding for this many seconds
# before it gets new work. The time doubles with each further dropout.
PROBATION_SECONDS = 120.0
# The seconds after which a GPU's dropouts are forgotten. A GPU that has responded for this long gets work again. A GPU
# that has been missing for this long is removed from the inventory, unless its driver reports a fault.
FORGET_LOSS_SECONDS = 3600.0

# The GPU attributes that a scan can fail to read. Such an attribute keeps its earlier value, so that a failed read does
# not look like a change of the GPU.
_ATTRIBUTES_KEPT_IF_UNREAD = (
    "name", "uuid", "vram_mb", "reserved_mb", "free_mb", "shared_mb", "compute", "numa", "mig", "unified", "integrated",
    "links",
)  # fmt: skip
# NVML's error for a version mismatch after the driver's packages were upgraded. The error is not transient, and every
# new process fails with it.
_NVML_VERSION_MISMATCH = "nvml:18"
_VERSION_MISMATCH_CONDITION = Condition("admits no process: driver and library differ in version")
_NVML_NEEDS_RESET = "nvml:16"


@attrs.frozen(kw_only=True)
class _KnownGpu:
    """The history of one GPU across scans.

    `gpu` holds what the GPU reported when it last responded. `since` is the time at which it last began or stopped
    responding. `misses` counts the consecutive scans that missed the GPU, and `losses` counts how often it was
    withdrawn from service. `is_listed` is True while the GPU is advertised to other nodes.
    """

    gpu: DetectedGpu
    identity: str
    since: float
    number: int | None = None
    misses: int = 0
    losses: int = 0
    is_listed: bool = True
    is_gone: bool = False
    is_removed: bool = False
    """True if the GPU was missing without an error at a scan that an operator asked for."""
    loss: str = ""
    """The fault message to show while the GPU is gone.

    The message is empty if the GPU was removed on purpose, or disappeared together with its whole driver.
    """

    def after_scan_found_gpu(self, gpu: DetectedGpu, now: float, *, skip_probation: bool) -> _KnownGpu:
        """Returns this GPU's history, updated after a scan has found the GPU.

        A GPU that has dropped out at least twice is flapping. It must keep responding for a probation period before it
        is advertised again. `skip_probation` ends that period by forgetting the dropouts.
        """
        # Fill in the attributes that this scan could not read from the previous scan.
        earlier_values = {
            name: getattr(self.gpu, name) for name in _ATTRIBUTES_KEPT_IF_UNREAD if getattr(gpu, name) is None
        }
        # Keep the first scan's verdict on whether the agent's CUDA_VISIBLE_DEVICES allows this GPU. The variable may
        # name GPUs by index, and indexes can shift between scans.
        gpu = attrs.evolve(gpu, **earlier_values, is_allowed=self.gpu.is_allowed)
        if skip_probation:
            # Also forget the GPU's link speeds, so that they are read again.
            gpu = attrs.evolve(gpu, links=None)

        responding_since = now if self.misses else self.since
        responding_for = now - responding_since
        losses = 0 if skip_probation or responding_for >= FORGET_LOSS_SECONDS else self.losses
        # Apply exponential backoff to a flapping GPU: from its second dropout on, it must keep responding for longer
        # and longer before it is advertised again.
        is_listed = self.is_listed or losses < 2 or responding_for >= PROBATION_SECONDS * 2 ** (losses - 2)
        return attrs.evolve(
            self, gpu=gpu, since=responding_since, misses=0, losses=losses, is_listed=is_listed, is_gone=False, loss="",
            is_removed=False,
        )  # fmt: skip

    def after_scan_missed_gpu(self, fault: Fault | None, now: float, *, is_planned: bool) -> _KnownGpu:
        """Returns this GPU's history, updated after a scan has failed to find the GPU.

        The GPU is taken out of service. But if `fault`, the driver's error, may be transient, that happens only after
        the GPU has been missing for a while.

        `is_planned` means that an operator reconfigured the GPU on purpose. That is not counted as a dropout
        (`losses`).
        """
        missing_since = self.since if self.misses else now
        entry = attrs.evolve(self, misses=self.misses + 1, since=missing_since)
        may_be_transient = fault in (Fault.FAILING, Fault.SILENT)
        is_unconfirmed = entry.misses < SCANS_TO_CONFIRM_LOSS or now - missing_since < SECONDS_TO_CONFIRM_LOSS
        if may_be_transient and is_unconfirmed:
            return entry

        # Stop advertising the GPU. Count the dropout once, so that a flapping GPU can be recognized.
        is_new_loss = self.is_listed and not is_planned
        # Marking a GPU as gone revokes its claims. Do not do that if the driver merely cannot be queried (SILENT),
        # because jobs may still be running on the GPU.
        is_gone = self.is_gone or fault is not Fault.SILENT
        return attrs.evolve(entry, losses=self.losses + int(is_new_loss), is_listed=False, is_gone=is_gone)

    def is_same_gpu(self, gpu: DetectedGpu) -> bool:
        """Returns True if `gpu` is this GPU. Compares the UUIDs if both are known, and otherwise the bus locations."""
        known = self.gpu
        if known.uuid is not None and gpu.uuid is not None:
            return known.uuid == gpu.uuid
        return known.place == gpu.place

    def with_measurement(self, measured: DetectedGpu) -> _KnownGpu:
        """Returns a copy with the GPU's newly measured free memory, health and links, or `self` if nothing changed."""
        gpu = self.gpu
        free_mb = gpu.free_mb if measured.free_mb is None else measured.free_mb
        links = gpu.links if measured.links is None else measured.links
        # If the measurement reports another CUDA index than before, mark the index as unknown. Only a full scan of the
        # PCI bus can determine it again.
        cuda_number = gpu.cuda_number if gpu.cuda_number == measured.cuda_number else None
        old_values = (gpu.free_mb, gpu.condition, gpu.links, gpu.cuda_number)
        if (free_mb, measured.condition, links, cuda_number) == old_values:
            return self
        gpu = attrs.evolve(gpu, free_mb=free_mb, condition=measured.condition, links=links, cuda_number=cuda_number)
        return attrs.evolve(self, gpu=gpu)

    def without_exited_processes(self, is_running: Callable[[int], bool]) -> _KnownGpu:
        """Returns a copy in which GPU processes that have exited are dropped, and their GPU memory counts as free."""
        gpu = self.gpu
        processes = gpu.condition.processes
        # Keep the processes with an unknown uid. They were never visible to the agent, for example because they run in
        # another container, so the agent cannot tell whether they have exited.
        remaining = tuple(process for process in processes if process.uid is None or is_running(process.pid))
        if remaining == processes or gpu.free_mb is None:
            return self
        exited_mb = sum(process.memory_mb or 0 for process in processes if process not in remaining)
        freed_mb = min(gpu.used_mb or 0, exited_mb)
        condition = gpu.condition._replace(processes=remaining, utilisation=None)
        return attrs.evolve(self, gpu=attrs.evolve(gpu, free_mb=gpu.free_mb + freed_mb, condition=condition))

    def to_device(self, number: int, machine_vendors: tuple[str | None, ...], scan: GpuLook) -> GpuDevice:
        gpu = self.gpu
        has_version_mismatch = (
            self.misses and gpu.source == "NVML" and scan.labels.get("gpu_error") == _NVML_VERSION_MISMATCH
        )
        return GpuDevice(
            number, gpu.group(), gpu.uuid, identity=self.identity, name=gpu.name, parent=gpu.parent,
            selector=_format_gpu_for_visible_devices_env_var(gpu), used_mb=gpu.used_mb, address=gpu.address,
            machine_vendors=machine_vendors, cuda_number=None if self.misses else gpu.cuda_number,
            links=gpu.links or (), condition=_VERSION_MISMATCH_CONDITION if has_version_mismatch else gpu.condition,
            own_mb=gpu.own_mb,
        )  # fmt: skip

    def to_lost_device(self, number: int) -> GpuDevice:
        gpu = self.gpu
        return GpuDevice(
            number, gpu.group(), gpu.uuid, identity=self.identity, name=gpu.name, parent=gpu.parent,
            address=gpu.address, condition=Condition(self.loss), is_lost=True,
        )  # fmt: skip


@attrs.frozen
class GpuInventory:
    """The GPUs that recent scans have found on this node, including GPUs that have since gone missing.

    `look` is the result of the latest scan. `labels` holds the node labels that the GPU drivers supply.
    """

    _entries: tuple[_KnownGpu, ...] = ()
    look: GpuLook = attrs.field(factory=GpuLook)
    labels: Mapping[str, CapValue] = attrs.field(factory=dict[str, CapValue])

    @property
    def advertised_gpus(self) -> dict[str, DetectedGpu]:
        """The GPUs that this node advertises to other nodes, by UUID or bus location."""
        return {entry.identity: entry.gpu for entry in self._entries if entry.is_listed}

    @property
    def devices(self) -> tuple[GpuDevice, ...]:
        """The GPUs that can be claimed, and the lost GPUs that are shown as faulty, sorted by index."""
        offered = (entry for entry in self._entries if entry.is_listed and entry.gpu.is_allowed)
        machine_vendors = tuple(
            entry.gpu.vendor for entry in self._entries if entry.number is not None and not entry.is_gone
        )
        devices = [
            entry.to_device(entry.number, machine_vendors, self.look) for entry in offered if entry.number is not None
        ]
        # A GPU without a name would pass for the model in the label `gpu_name`, which another GPU has supplied.
        if any(device.name for device in devices):
            devices = [device if device.name else _with_name_from_vendor(device) for device in devices]
        return tuple(sorted([*devices, *self._lost_devices()], key=lambda device: device.index))

    def _lost_devices(self) -> Iterator[GpuDevice]:
        """Yields each lost GPU, unless another GPU has taken over its index or its PCI slot."""
        numbers = {entry.number for entry in self._entries if not entry.is_gone}
        cards = {entry.gpu.card for entry in self._entries if not entry.is_gone}
        for entry in self._entries:
            is_replaced = entry.number in numbers or entry.gpu.card in cards
            if entry.is_gone and entry.loss and entry.gpu.is_allowed and entry.number is not None and not is_replaced:
                numbers.add(entry.number)
                yield entry.to_lost_device(entry.number)

    @property
    def responsive_gpus(self) -> list[DetectedGpu]:
        """The GPUs that the latest scan found. Attributes that this scan could not read come from earlier scans."""
        return [entry.gpu for entry in self._entries if not entry.misses]

    @property
    def is_empty(self) -> bool:
        return not self._entries

    @property
    def has_unconfirmed_loss(self) -> bool:
        return any(entry.is_listed and entry.misses for entry in self._entries)

    @property
    def gpu_ids_withheld_for_flapping(self) -> tuple[str, ...]:
        """The ids of the GPUs that respond again after repeated failures, but do not get new work yet."""
        return tuple(entry.identity for entry in self._entries if not entry.is_listed and not entry.misses)

    def is_gone(self, identity: str) -> bool:
        """Returns True if the GPU with this identity has disappeared, so that no job can still be running on it.

        If the inventory does not know the GPU at all, the GPU counts as gone too. However, it does not if the last scan
        had a driver error that may be hiding GPUs.
        """
        entry = next((entry for entry in self._entries if entry.identity == identity), None)
        if entry is not None:
            return entry.is_gone
        return all(fault is Fault.LOST for fault in self.look.faults.values())

    def has_same_gone_gpus_as(self, other: GpuInventory) -> bool:
        """Returns True if `is_gone` gives the same answer in both inventories, for any known or unknown GPU."""
        identities = ["", *(entry.identity for entry in (*self._entries, *other._entries))]
        return all(self.is_gone(identity) == other.is_gone(identity) for identity in identities)

    def with_scan_result(self, scan: GpuLook, now: float, *, skip_probation: bool = False) -> GpuInventory:
        """Returns the inventory updated with the result of a new scan for GPUs.

        `skip_probation` is set when an operator asked for the scan. GPUs that failed repeatedly then get work again at
        once.
        """
        entries, unknown_gpus = self._match_known_gpus_against_scan(scan, now, skip_probation=skip_probation)
        entries += _start_tracking_newly_detected_gpus(unknown_gpus, entries, scan, now)

        count_label = scan.labels.get("gpu_physical_count")
        nvidia_card_count = count_label if type(count_label) is int else 0
        inventory = GpuInventory(_assign_unique_gpu_indexes(entries, nvidia_card_count), scan, scan.labels)
        if inventory.has_unconfirmed_loss:
            # A GPU is missing because of a driver error that may be transient. Keep the earlier GPU labels for now.
            return attrs.evolve(inventory, labels={**self.labels, **scan.labels})
        return inventory

    def _match_known_gpus_against_scan(
        self, scan: GpuLook, now: float, *, skip_probation: bool
    ) -> tuple[list[_KnownGpu], list[DetectedGpu]]:
        """Marks each known GPU as found or missing in the scan, and forgets GPUs that have long been missing.

        Returns the updated histories, and the scanned GPUs that match no known GPU.
        """
        unmatched = list(scan.gpus)
        entries: list[_KnownGpu] = []
        # Match the GPUs that are in service first. A GPU without a UUID is matched by its bus location, so it could
        # otherwise be mistaken for a removed GPU that once sat in the same slot.
        for entry in sorted(self._entries, key=lambda entry: not entry.is_listed):
            gpu = next(filter(entry.is_same_gpu, unmatched), None)
            if gpu is not None:
                unmatched.remove(gpu)
                entries.append(entry.after_scan_found_gpu(gpu, now, skip_probation=skip_probation))
            elif missing := _update_or_forget_missing_gpu(entry, scan, now, is_operator_scan=skip_probation):
                entries.append(missing)
        return entries, unmatched

    def with_measurements(self, gpus: Mapping[str, DetectedGpu]) -> GpuInventory:
        """Returns a copy with newly measured free memory and health. `gpus` is keyed by GPU identity."""
        entries = (
            entry.with_measurement(measured) if (measured := gpus.get(entry.gpu.identity)) else entry
            for entry in self._entries
        )
        return GpuInventory(tuple(entries), self.look, self.labels)

    def without_exited_processes(self, is_running: Callable[[int], bool]) -> GpuInventory:
        """Returns a copy in which GPU processes that have exited are dropped, and their GPU memory counts as free."""
        return GpuInventory(
            tuple(entry.without_exited_processes(is_running) for entry in self._entries), self.look, self.labels
        )


def _start_tracking_newly_detected_gpus(
    unknown_gpus: Sequence[DetectedGpu], known_gpus: Sequence[_KnownGpu], scan: GpuLook, now: float
) -> list[_KnownGpu]:
    """Returns an inventory entry for each GPU that a scan has found for the first time.

    If the driver fails to list the partitions (such as MIG slices) of a known card, that card looks like a new, whole
    GPU. To avoid adding it, a GPU is skipped if it has a driver error and its card's known partitions are missing.
    """
    cards_with_missing_gpus = {entry.gpu.card for entry in known_gpus if entry.misses and not entry.is_gone}
    new_gpus = [gpu for gpu in unknown_gpus if gpu.card not in cards_with_missing_gpus or scan.fault_of(gpu) is None]
    return [_KnownGpu(gpu=gpu, identity=gpu.identity, since=now) for gpu in new_gpus]


def _with_name_from_vendor(device: GpuDevice) -> GpuDevice:
    return attrs.evolve(device, name=f"{(device.group.vendor or 'unknown').upper()} GPU")


def _format_gpu_for_visible_devices_env_var(gpu: DetectedGpu) -> str:
    """Returns the text that selects this GPU in a variable such as CUDA_VISIBLE_DEVICES: its UUID or its index.

    CUDA parses a text without the prefix `GPU-` or `MIG-` as a number. NVML on a Jetson reports a UUID without such a
    prefix, so the index is used there.
    """
    if not gpu.uuid or (gpu.vendor == "nvidia" and not gpu.uuid.startswith(("GPU-", "MIG-"))):
        return str(gpu.number)
    return gpu.uuid


def _describe_driver_fault(scan: GpuLook, vendor: str, number: int) -> str:
    """Returns a fault message if the driver still counts this GPU but cannot use it, and otherwise ""."""
    match scan.faults.get((vendor, number)):
        case Fault.LOST:
            return "needs a reset" if scan.labels.get("gpu_error") == _NVML_NEEDS_RESET else "has fallen off the bus"
        case Fault.FAILING:
            return "does not answer; it may have fallen off the bus"
        case _:
            return ""


def _describe_gpu_disappearance(scan: GpuLook, entry: _KnownGpu) -> str:
    """Returns the fault message for a GPU that is missing although its driver reports no error."""
    # Report no fault if the GPU was already taken out of service without a fault, for example by `shoal reload`.
    if not entry.is_listed and not entry.loss:
        return ""
    if entry.gpu.vendor == "nvidia" and entry.gpu.number in scan.empty_mig_cards:
        return "has disappeared; its card is in MIG mode without instances"
    if entry.is_listed:
        return "has disappeared; it may have fallen off the bus"
    return entry.loss


def _update_or_forget_missing_gpu(
    entry: _KnownGpu, scan: GpuLook, now: float, *, is_operator_scan: bool
) -> _KnownGpu | None:
    """Returns the updated history of a GPU that the scan did not find, or None if the GPU should be forgotten."""
    fault = scan.fault_of(entry.gpu)
    fault_message = _describe_driver_fault(scan, entry.gpu.vendor or "", entry.gpu.number)
    is_long_missing = not entry.is_listed and entry.misses > 0 and now - entry.since >= FORGET_LOSS_SECONDS
    if is_long_missing and not fault_message:
        return None

    # A partition, such as a MIG slice, disappears when an operator repartitions its card. Assume that this happened if
    # the card is still present and has no error.
    is_planned = fault is None and any(gpu.card == entry.gpu.card for gpu in scan.gpus)
    # A GPU that vanished without any error counts as faulty. But if an operator asked for this scan, assume that the
    # GPU was removed on purpose.
    if fault is None and not is_planned and not is_operator_scan:
        fault_message = _describe_gpu_disappearance(scan, entry)
    is_removed = entry.is_removed or (fault is None and not is_planned and is_operator_scan)
    entry = entry.after_scan_missed_gpu(fault, now, is_planned=is_planned)
    return attrs.evolve(entry, loss=fault_message, is_removed=is_removed)


def _assign_unique_gpu_indexes(entries: Sequence[_KnownGpu], nvidia_card_count: int) -> tuple[_KnownGpu, ...]:
    """Gives each usable GPU an index that is unique on this node. A GPU keeps its index until it is gone.

    Small integrated GPUs get no index if the machine has a discrete GPU, even while that GPU is out of service. Work
    that asks for a GPU on such a machine means the discrete GPU, until that was removed on purpose.
    """
    has_discrete_gpu = any(not entry.gpu.integrated and not entry.is_removed for entry in entries)
    usable = [
        entry for entry in entries if not entry.is_gone and not (has_discrete_gpu and entry.gpu.is_hidden_by_card)
    ]
    numbers: dict[str, int] = {}

    def assign_first_free_number(entry: _KnownGpu, candidates: Iterable[int | None]) -> None:
        if entry.identity in numbers:
            return
        for number in candidates:
            if number is not None and number not in numbers.values():
                numbers[entry.identity] = number
                return

    # First, let each GPU keep the index that it already has.
    for entry in usable:
        assign_first_free_number(entry, [entry.number])
    # Then give the main vendor's GPUs the same index that their driver uses. The main vendor is NVIDIA if present, or
    # else the first GPU's vendor. If partitions of one card share a driver index, the first one gets it.
    for entry in usable:
        main_vendor = "nvidia" if nvidia_card_count else usable[0].gpu.vendor
        if entry.gpu.vendor == main_vendor:
            assign_first_free_number(entry, [entry.gpu.number])
    # Finally, give all other GPUs the next free indexes after those of the NVIDIA cards.
    for entry in usable:
        assign_first_free_number(entry, itertools.count(nvidia_card_count))
    return tuple(
        attrs.evolve(entry, number=entry.number if entry.is_gone else numbers.get(entry.identity)) for entry in entries
    )
