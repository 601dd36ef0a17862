"""Maintains this node's record, which is its labels and devices, and gossips the record after each change.

The record consists of detected labels, which the operator's labels override (see `layers.py`).

`daemon/parts` creates the `NodeRecordManager`, `daemon/agent` runs the hardware detection, and the API changes labels
through `daemon/handle`.
"""

import contextlib
import math
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from pathlib import Path

import attrs
import trio

from ....capabilities import gpu_check, survey
from ....capabilities.record.record import NodeCapabilities
from ....capabilities.survey import DetectWarning
from ....capabilities.values.errors import RecordError
from ....capabilities.values.values import CapValue, same_type_and_value
from ....gossip.values.errors import GossipError
from ....gossip.values.member import MAX_SECTION_BYTES
from ....gossip.values.vitals import Vitals
from ... import __version__
from ...config.settings import DetectConfig
from ...errors import Refused, ShoalError, TryAgain
from ...log import Log
from ..clock import ClockReading, has_been_suspended
from ..disks import DiskSpace, disk_warnings, measure_disks
from ..gpus import GpuDevice
from ..hardware import DetectedHardware, detect_hardware, with_current_cpus_and_memory, with_current_links_and_cards
from ..sections import LabelSource, RecordPayload
from ..state.change_queue import ChangeQueue, PlannedChange
from ..state.directory import StateDirectory
from ..threads import run_in_thread
from ..vitals import simulated_vitals, to_gossip_vitals
from .dynamic_labels import DynamicLabels
from .gpu_trials import GpuTrials
from .gpu_watch import GpuPoller
from .layers import RecordLayers, ReloadChanges

log: Log = Log("shoal.detect")

# The timeout in seconds for hardware detection at startup, if the operator has installed hook programs. After it,
# detection is repeated without the hooks, which takes about a third of this time.
HOOK_TIMEOUT_SECONDS = 1.0
# Seconds between two measurements of free disk space.
DISK_SECONDS = 30.0
# Seconds between two checks of the machine's CPUs, memory, links and cards. The cluster should learn of a change
# within 30 seconds.
MACHINE_CHECK_SECONDS = 20.0
# Minimum seconds between two detections for expired labels, because a hook can print a new expiry time at each run.
_EXPIRY_PAUSE_SECONDS = 1.0


class NodeRecordManager:
    """Keeps this node's record (its labels and devices) up to date, and gossips the record after each change.

    The callback `send` gossips the encoded record.
    """

    def __init__(
        self,
        name: str,
        detect: DetectConfig,
        configured: Mapping[str, CapValue],
        state: StateDirectory | None,
        send: Callable[[bytes], None],
    ) -> None:
        """Loads the labels that were set at run time. Hardware is detected later, by the method `detect`."""
        self._name = name
        self._state = state
        self._send = send

        # These attributes hold what the node knows about itself.
        self._layers = RecordLayers(detect, configured, DynamicLabels.load(state))
        """The detected, configured and run-time labels, and the detected devices."""
        self.label_changes: ChangeQueue = ChangeQueue()
        """A queue that serializes label changes and configuration reloads. A reload can change who may set a label."""
        self.disks: Mapping[str, DiskSpace] = {}
        """The latest disk space measurement for the state directory and for each configured path."""

        # These attributes remember what was last logged or gossiped, so that it is not repeated.
        self._logged_warnings: tuple[DetectWarning, ...] = ()
        self._logged_gpu_labels: list[str] = []
        self._published_clock: ClockReading | None = None

        # Run one hardware check at a time. Otherwise a slow check could overwrite a newer result with old data.
        self._detection_lock = trio.Lock()
        self._hooks_were_skipped = False
        """True if the operator's hook programs were too slow to run at startup, and still have to be run."""
        self._gpu_poller = GpuPoller(
            lambda: self._layers.inventory,
            self.scan_gpus,
            self._measure_gpus,
            lambda: self.on_gpus_measured(),  # noqa: PLW0108 - it is replaced later
        )
        self.gpu_trials: GpuTrials = GpuTrials(lambda: self.gpus, self._set_trial_faults)
        self._hotplug_fingerprint: object = None
        """A cheap summary of the machine's devices. A machine without GPUs is rescanned only when this changes."""
        self._expiry_changed = trio.Event()

        # The agent replaces the following defaults after construction.
        self.read_clock: Callable[[], ClockReading | None] = lambda: None
        """A callback that reads the node's clocks for gossip. It returns None until the node's load is first sampled.
        """
        self.reserved_gpus: Sequence[int | str] = ()
        """The GPUs that the setting `reserve.gpus` takes out of service. Their faults cause no warning."""
        self.may_override: Callable[[int], bool] = lambda _uid: True
        """Returns True if the user with the given uid may override detected and configured labels."""
        self.on_slow_driver: Callable[[], None] = lambda: None
        """A callback for warning about a slow GPU driver. While the driver is slow, it runs after each update."""
        self.on_gpus_changed: Callable[[], None] = lambda: None
        """Called when the list of GPUs or their used memory changes, or when a GPU is found to be gone or back."""
        self.on_gpus_measured: Callable[[], None] = lambda: None
        """Called after each periodic or requested measurement of the GPUs, even if nothing has changed."""

    @property
    def record(self) -> NodeCapabilities:
        return self._layers.record

    @property
    def settings(self) -> DetectConfig:
        """The hardware detection settings, as of the last reload of the configuration."""
        return self._layers.detect

    @property
    def detected_labels(self) -> Mapping[str, CapValue]:
        """The labels from hardware detection, before configured and run-time labels override them."""
        return self._layers.hardware.record.labels

    @property
    def operator_labels(self) -> dict[str, CapValue]:
        return self._layers.operator_labels

    @property
    def label_sources(self) -> dict[str, LabelSource]:
        return self._layers.label_sources

    @property
    def gpus(self) -> tuple[GpuDevice, ...]:
        """This node's individual GPUs. A GPU can be claimed unless it is marked as faulty."""
        return self._layers.gpus

    def _set_trial_faults(self, faults: Mapping[str, str]) -> None:
        self._set_labels_and_devices(attrs.evolve(self._layers, trial_faults=faults))

    def gpu_is_gone(self, identity: str) -> bool:
        """Returns True if the GPU has disappeared, so that the claims on it must be revoked.

        A GPU whose driver merely cannot be queried does not count as gone, because jobs may still be running on it.
        """
        is_offered = any(device.identity == identity and not device.is_lost for device in self.gpus)
        return not is_offered and self._layers.inventory.is_gone(identity)

    async def measure_gpus(self) -> None:
        """Refreshes the memory use and health of the GPUs. Concurrent callers share one measurement.

        If the driver does not respond in time, the previous values are kept, minus the memory of processes that have
        exited since.
        """
        if not await self._gpu_poller.wait_for_measurement():
            inventory = self._layers.inventory.without_exited_processes(lambda pid: Path(f"/proc/{pid}").exists())
            self._set_labels_and_devices(attrs.evolve(self._layers, inventory=inventory))

    @property
    def has_recent_gpu_measurement(self) -> bool:
        """True if the GPUs were measured within the last moments, or if no GPU can be measured.

        After a call of `measure_gpus`, False means that the call timed out and the GPU driver is still busy.
        """
        return self._gpu_poller.has_recent_measurement

    @property
    def has_nvidia_gpus_and_was_suspended(self) -> bool:
        """True if the machine has NVIDIA cards, and has been suspended since its boot."""
        return self.detected_labels.get("gpu_nvidia") is True and has_been_suspended()

    async def gpus_are_suspended(self) -> bool:
        """Returns True if the GPUs are suspended, so that a measurement would only wake them."""
        return await self._gpu_poller.gpus_are_suspended()

    def available_memory_mb(self) -> int | None:
        """Returns the RAM in MiB that is available now, or None if the amount is unknown."""
        return survey.available_memory_mb() if self._layers.detect.enabled else self.sample_vitals().ram_available_mb

    @property
    def disk_free_mb(self) -> dict[str, int | None]:
        return {path: space.free_mb for path, space in self.disks.items()}

    @property
    def probe_seconds(self) -> Mapping[str, float]:
        """The seconds that each probe took in the last hardware detection, by probe name."""
        return self._layers.hardware.seconds

    @property
    def empty_mig_cards(self) -> tuple[int, ...]:
        """The indexes of the NVIDIA GPUs that were in MIG mode without any MIG instance at the last scan."""
        return self._layers.inventory.look.empty_mig_cards

    @property
    def warnings(self) -> tuple[DetectWarning, ...]:
        """The current warnings about hardware detection, GPUs, unpublished labels and disks, without duplicates."""
        layers = self._layers
        omitted_text = "this label is not published, because the record is full; shorten or unset labels"
        omitted_labels = (DetectWarning("labels", key, omitted_text) for key in sorted(layers.omitted))
        flapping_text = (
            "the GPU has failed repeatedly, and gets no work until it stays well; shoal reload ends the wait"
        )
        flapping_gpus = (
            DetectWarning("gpus", identity, flapping_text)
            for identity in layers.inventory.gpu_ids_withheld_for_flapping
        )
        faulty_gpus = (
            DetectWarning("gpus", f"GPU {gpu.index}", gpu.condition.fault)
            for gpu in self.gpus
            if gpu.condition.fault and not gpu.matches_any_name(self.reserved_gpus)
        )
        return survey.unique_warnings(
            (*layers.hardware.warnings, *faulty_gpus, *flapping_gpus, *omitted_labels, *disk_warnings(self.disks))
        )

    def sample_vitals(self, reserved_mb: int = 0) -> Vitals:
        """Measures this machine's load and free memory. If hardware detection is disabled, reports an idle machine."""
        if not self._layers.detect.enabled:
            return to_gossip_vitals(simulated_vitals(self.record.labels), reserved_mb)
        return to_gossip_vitals({**self._layers.gpu_free_memory_metrics, **survey.sample_vitals()}, reserved_mb)

    async def detect(self) -> None:
        """Detects this machine's hardware in a thread, at startup.

        If the operator's hook programs are slow, the detection is repeated without them.
        `redetect_if_hooks_were_skipped` runs the hooks later.
        """
        async with self._detection_lock:
            config = self._layers.detect
            hardware = None
            with trio.move_on_after(HOOK_TIMEOUT_SECONDS if _has_hook_programs(config) else math.inf):
                hardware = await detect_hardware(config)
            if hardware is None:
                self._hooks_were_skipped = True
                hardware = await detect_hardware(attrs.evolve(config, probes_dir=""))

        old_layers = self._layers
        new_layers = old_layers.with_detection(hardware, trio.current_time())
        self._set_labels_and_devices(new_layers.without_forbidden_overrides(self.may_override))
        # A run-time label is dropped if it overrides a detected or configured label without permission. If any was
        # dropped, save the remaining labels.
        if self._layers.dynamic is not old_layers.dynamic:
            await self._store_dynamic_labels()

    async def redetect_if_hooks_were_skipped(self) -> None:
        """Repeats the hardware detection if startup skipped the slow hook programs, and gossips any changes."""
        if self._hooks_were_skipped:
            self._hooks_were_skipped = False
            with _log_and_suppress_publish_errors():
                await self.reload(self._layers.detect, self._layers.configured)

    async def reload(self, detect: DetectConfig, configured: Mapping[str, CapValue]) -> ReloadChanges:
        """Repeats the hardware detection with the given settings and labels, and gossips the changes atomically.

        Raises:
            Refused: the labels and devices would exceed a size limit. The old labels and devices stay in use.
        """
        async with self._detection_lock:
            hardware = await detect_hardware(detect)
            apply = partial(self._publish_reloaded_labels_and_hardware, detect, configured, hardware)
            before, after = await self.label_changes.execute(lambda: PlannedChange(apply=apply))
        if after.dynamic is not before.dynamic:
            await self._store_dynamic_labels()
        return ReloadChanges.between(before.record, after.record)

    def _publish_reloaded_labels_and_hardware(
        self, detect: DetectConfig, configured: Mapping[str, CapValue], hardware: DetectedHardware
    ) -> tuple[RecordLayers, RecordLayers]:
        """Gossips and keeps the labels and devices that result from a reload. Returns the old and the new state."""
        before = self._layers
        layers = attrs.evolve(before, detect=detect, configured=configured, omitted=frozenset())
        layers = layers.with_detection(hardware, trio.current_time()).without_forbidden_overrides(self.may_override)
        layers.check_size_of_configured_labels()
        if before.omitted:
            layers = self._gossip_dropping_labels_to_fit(layers, already_published=before)
        elif layers.differs_from(before):
            self._publish(layers)
        self._set_labels_and_devices(layers)
        return before, layers

    async def _store_dynamic_labels(self) -> None:
        """Saves the run-time labels to disk. Call this after dropping labels that their users were not allowed to set.

        A failed write is ignored, because the next start would drop the same labels again.
        """

        def plan() -> PlannedChange[None]:
            return PlannedChange(store=self._make_callback_to_save_labels(self._layers.dynamic), apply=lambda: None)

        with contextlib.suppress(ShoalError):
            await self.label_changes.execute(plan)

    def _set_labels_and_devices(self, layers: RecordLayers) -> None:
        """Makes `layers` this node's current labels and devices, logs new problems, and notifies listeners."""
        before = self._layers
        self._layers = layers
        if layers.hardware.next_expiry != before.hardware.next_expiry:
            self._expiry_changed.set()
        self._log_new_warnings()
        self._log_undetected_gpus()
        if "gpu_driver_slow" in self.detected_labels:
            self.on_slow_driver()
        _log_gpus_taken_out_of_service(before, layers)
        if before.gpus != layers.gpus or not before.inventory.has_same_gone_gpus_as(layers.inventory):
            self.on_gpus_changed()

    @trio.lowlevel.enable_ki_protection
    async def watch_disks(self) -> None:
        """Measures the free disk space every `DISK_SECONDS`, until cancelled."""
        while True:
            await self.measure_disks()
            await trio.sleep(DISK_SECONDS)

    @trio.lowlevel.enable_ki_protection
    async def watch_gpus(self) -> None:
        await self._gpu_poller.run()

    @trio.lowlevel.enable_ki_protection
    async def watch_machine(self) -> None:
        while True:
            await trio.sleep(MACHINE_CHECK_SECONDS)
            await self.refresh_machine()

    @trio.lowlevel.enable_ki_protection
    async def watch_label_expiry(self) -> None:
        """Removes each label from a file or hook when its `+expiry-time` passes, until cancelled."""
        while True:
            self._expiry_changed = trio.Event()
            seconds_left = self._layers.hardware.next_expiry - time.time()
            if seconds_left <= 0:
                with contextlib.suppress(TryAgain):
                    await self._redetect_labels()
                await trio.sleep(_EXPIRY_PAUSE_SECONDS)
                continue
            # A distant expiry is checked repeatedly, because the clock may be set, or the machine suspended.
            with trio.move_on_after(min(seconds_left, MACHINE_CHECK_SECONDS) if seconds_left < math.inf else math.inf):
                await self._expiry_changed.wait()

    async def _redetect_labels(self) -> None:
        """Repeats the detection, which also finds the values that expired labels have overridden. The GPUs stay."""
        async with self._detection_lock:
            hardware = await detect_hardware(self._layers.detect)
            layers = attrs.evolve(self._layers, hardware=hardware)
            if layers.detect.enabled:
                layers = layers.with_inventory(layers.inventory)
            self._gossip_and_set_labels_and_devices(layers)

    async def refresh_machine(self) -> None:
        """Rereads the machine's CPUs, memory, network links and accelerators, and gossips them if they have changed.

        Existing claims stay, even if they no longer fit on the machine.
        """
        async with self._detection_lock:
            before = self._layers.hardware
            hardware = await with_current_cpus_and_memory(before, self._layers.inventory.responsive_gpus)
            hardware = await with_current_links_and_cards(hardware)
            if hardware is not before:
                changes = ReloadChanges.between(before.record, hardware.record)
                if changes.changed_label_keys:
                    log.info("detect.resized", labels=changes.changed_label_keys)
                self._gossip_and_set_labels_and_devices(attrs.evolve(self._layers, hardware=hardware))

    async def scan_gpus(self) -> None:
        """Searches the machine for GPUs again, and gossips any changes."""
        async with self._detection_lock:
            if not self._layers.detect.enabled:
                return
            # On a machine without GPUs, skip the full scan if a cheap fingerprint of its devices has not changed.
            if self._layers.inventory.is_empty:
                old_fingerprint = self._hotplug_fingerprint
                self._hotplug_fingerprint = await run_in_thread(
                    gpu_check.hotplug_fingerprint, old_fingerprint, abandon_on_cancel=True
                )
                if old_fingerprint is not None and self._hotplug_fingerprint == old_fingerprint:
                    return
            scan = await run_in_thread(gpu_check.scan_gpus, abandon_on_cancel=True)
            inventory = self._layers.inventory.with_scan_result(scan, trio.current_time())
            self._gossip_and_set_labels_and_devices(self._layers.with_inventory(inventory))

    @property
    def only_for(self) -> str:
        return self._layers.only_for

    def restrict_to_work_requesting_label(self, key: str, value: CapValue) -> None:
        """Reserves this node for work that asks for the label `key`, and gossips that restriction.

        If the node does not have that label yet, the label is added with `value`. This implements the setting
        `node.only_for`.
        """
        if key != self._layers.only_for or not same_type_and_value(value, self._layers.only_for_value):
            self._gossip_and_set_labels_and_devices(attrs.evolve(self._layers, only_for=key, only_for_value=value))

    def _gossip_and_set_labels_and_devices(self, layers: RecordLayers) -> None:
        """Makes `layers` the current state, and gossips any change. Labels that exceed the size limit are left out."""
        if layers.differs_from(self._layers):
            with _log_and_suppress_publish_errors():
                layers = self._gossip_dropping_labels_to_fit(layers)
        self._set_labels_and_devices(layers)

    async def _measure_gpus(self) -> bool:
        """Updates the memory use and health of the known GPUs.

        Returns False if a full scan is needed, because a driver does not respond or lists different GPUs.
        """
        gpus = self._layers.inventory.responsive_gpus
        measured = await run_in_thread(gpu_check.measure_gpus, gpus, abandon_on_cancel=True)
        if measured is None:
            return False
        inventory = self._layers.inventory.with_measurements(measured)
        if inventory != self._layers.inventory:
            self._set_labels_and_devices(attrs.evolve(self._layers, inventory=inventory))
        return True

    async def measure_disks(self) -> None:
        state = [str(self._state.path)] if self._state is not None else []
        paths = dict.fromkeys([*state, *self._layers.detect.disk_paths])
        self.disks = await measure_disks([*paths]) if paths else {}
        self._log_new_warnings()

    def _log_new_warnings(self) -> None:
        """Logs the warnings that are new since the last call. A warning that ends and comes back is logged again."""
        before, self._logged_warnings = self._logged_warnings, self.warnings[: survey.MAX_WARNINGS]
        for warning in self._logged_warnings:
            if warning not in before:
                log.warning("detect.warning", what=str(warning))

    def _log_undetected_gpus(self) -> None:
        """Logs a warning if an operator's labels advertise GPUs that were not detected, and so cannot be claimed.

        An example is `gpu_count=4` on a machine with two GPUs. That may be intentional, so it is only logged, and does
        not appear among the node's standing `warnings`.
        """
        keys = self._layers.labels_of_undetected_gpus
        if keys and keys != self._logged_gpu_labels:
            hint = (
                "labels add no GPUs, so shoal gpus and claims see only the detected ones;"
                " to simulate GPUs, use --no-detect (detect.enabled = false)"
            )
            log.warning("gpu.not_detected", labels=keys, detected=len(self.gpus), hint=hint)
        self._logged_gpu_labels = keys

    def publish_trimmed_record(self) -> None:
        """Gossips this node's labels and devices, and leaves out labels that exceed the size limit.

        Raises Refused if the configured labels alone are too large.
        """
        self._layers.check_size_of_configured_labels()
        self._set_labels_and_devices(self._gossip_dropping_labels_to_fit(self._layers))

    def publish(self) -> None:
        """Gossips this node's labels and devices. Raises Refused if they exceed the size limit."""
        self._publish(self._layers)

    def republish_if_clock_changed(self) -> None:
        """Gossips this node's labels and clock reading again if the clock was adjusted since they were last sent."""
        reading = self.read_clock()
        if reading is None:
            return
        if self._published_clock is None or not self._published_clock.has_same_clock_offsets(reading):
            # Use the variant that may drop labels. The labels and the clock reading share one size-limited message, and
            # the new reading may be a few bytes longer than the old.
            self.publish_trimmed_record()

    def _gossip_dropping_labels_to_fit(
        self, layers: RecordLayers, already_published: RecordLayers | None = None
    ) -> RecordLayers:
        """Gossips the labels and devices, and drops labels one by one until the message fits the size limit.

        Returns a copy of `layers` that records the dropped labels. Sends nothing if the result would look the same to
        other nodes as `already_published`.
        """
        trimmed = layers
        for trimmed in layers.variants_with_fewer_labels():
            if already_published is not None and not trimmed.differs_from(already_published):
                return trimmed
            with contextlib.suppress(Refused):
                return self._publish(trimmed)
        # The message is too large even with all optional labels dropped. Repeat the last attempt to raise its error.
        return self._publish(trimmed)

    def _publish(self, layers: RecordLayers) -> RecordLayers:
        reading = self.read_clock()
        self._send(self._encode_record(layers, reading))
        self._published_clock = reading
        return layers

    def _encode_record(self, layers: RecordLayers, clock_reading: ClockReading | None) -> bytes:
        """Encodes the labels and devices for gossip. Raises Refused if the result exceeds the size limit."""
        hint = "use fewer or shorter labels"
        try:
            data = RecordPayload(
                self._name,
                __version__,
                layers.record,
                clock=clock_reading,
                sources=layers.label_sources,
                only_for=layers.only_for,
            ).encode()
        except RecordError as error:
            raise Refused(str(error), hint=hint) from error
        if len(data) > MAX_SECTION_BYTES:
            raise Refused(f"the record would have {len(data)} bytes, which is more than gossip can send", hint=hint)
        return data

    def plan_set_labels(self, labels: Mapping[str, CapValue], uid: int | None = None) -> PlannedChange[None]:
        """Validates new run-time labels from the user `uid`, and returns a plan that stores and gossips all of them.

        Run this method through `label_changes.execute`.

        Raises:
            BadArgument: a key or value is invalid.
            Refused: the labels would exceed the size limit.
        """
        dynamic = self._layers.dynamic.with_labels(labels, uid)
        self._check_record_size_with_labels(dynamic)
        return PlannedChange(
            store=self._make_callback_to_save_labels(dynamic),
            apply=partial(self._publish_and_set_dynamic_labels, dynamic),
        )

    def plan_unset_labels(self, keys: Sequence[str]) -> PlannedChange[Sequence[str]]:
        """Plans to remove labels that were set at run time. The plan's result lists the keys that were removed.

        Run this method through `label_changes.execute`. Unknown keys are ignored.

        Raises:
            Refused: a label comes from detection or the configuration, or the labels would exceed the size limit.
        """
        removed_keys = [key for key in keys if key in self._layers.dynamic.values]
        for key in keys:
            if key not in removed_keys and key in self.record.labels:
                raise Refused(f"the label {key!r} was not set at run time", hint=self._hint_for_removing_label(key))
        if not removed_keys:
            return PlannedChange(apply=lambda: removed_keys)

        remaining_labels = self._layers.dynamic.without_keys(removed_keys)
        # Removing a label can make the gossip message larger, because the label may have hidden a longer detected or
        # configured value. So check the size.
        self._check_record_size_with_labels(remaining_labels)

        def apply_removal() -> Sequence[str]:
            self._publish_and_set_dynamic_labels(remaining_labels)
            return removed_keys

        return PlannedChange(store=self._make_callback_to_save_labels(remaining_labels), apply=apply_removal)

    def _check_record_size_with_labels(self, dynamic_labels: DynamicLabels) -> None:
        """Raises Refused if the node's gossiped labels would exceed the size limit with these run-time labels.

        The check is skipped if some labels are already left out for lack of space.
        """
        if not self._layers.omitted:
            self._encode_record(attrs.evolve(self._layers, dynamic=dynamic_labels), self.read_clock())

    def _make_callback_to_save_labels(self, dynamic_labels: DynamicLabels) -> Callable[[], None] | None:
        if self._state is None:
            return None
        return partial(dynamic_labels.save, self._state)

    def _publish_and_set_dynamic_labels(self, dynamic_labels: DynamicLabels) -> None:
        # Start from the current state and not from the state at planning time, because the GPUs, CPUs or memory may
        # have changed while the labels were written to disk.
        layers = attrs.evolve(self._layers, dynamic=dynamic_labels)
        with _log_and_suppress_publish_errors():
            layers = self._gossip_dropping_labels_to_fit(layers)
        self._set_labels_and_devices(layers)

    def _hint_for_removing_label(self, label_key: str) -> str:
        if label_key in self._layers.configured:
            return "remove the label from the configuration, then run shoal reload"
        if label_key == self.only_for and label_key not in self.detected_labels:
            return "remove node.only_for from the configuration, then restart the agent"
        return "a detected label cannot be removed; set another value to override it"


def _has_hook_programs(config: DetectConfig) -> bool:
    try:
        return config.enabled and bool(config.probes_dir) and any(Path(config.probes_dir).iterdir())
    except OSError:
        return False


def _log_gpus_taken_out_of_service(before: RecordLayers, after: RecordLayers) -> None:
    """Logs a warning for each GPU that this node has stopped advertising to other nodes."""
    old_gpus = before.inventory.advertised_gpus
    new_gpus = after.inventory.advertised_gpus
    for identity in sorted(old_gpus.keys() - new_gpus.keys()):
        gpu = old_gpus[identity]
        log.warning("gpu.withdrawn", gpu=identity, vendor=gpu.vendor, model=gpu.group().model)


@contextlib.contextmanager
def _log_and_suppress_publish_errors() -> Generator[None]:
    """Logs a failure to gossip the node's labels instead of raising it. Use this where no caller awaits the result."""
    try:
        yield
    except (ShoalError, GossipError) as error:
        log.warning("record.not_published", error=str(error))
