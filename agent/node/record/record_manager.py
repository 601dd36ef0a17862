"""This node's own record: detected labels, overridden by the operator's labels. It is published after each change.

`daemon/parts` creates it, `daemon/agent` runs the detection, and the API changes labels through `daemon/handle`.
"""

import contextlib
import math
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
from ...errors import Refused, ShoalError
from ...log import Log
from ..clock import ClockReading, has_been_suspended
from ..disks import DiskSpace, disk_warnings, measure_disks
from ..gpus import GpuDevice
from ..hardware import DetectedHardware, detect_hardware, with_current_cpus_and_memory
from ..sections import LabelSource, RecordPayload
from ..state.change_queue import ChangeQueue, PlannedChange
from ..state.directory import StateDirectory
from ..vitals import simulated_vitals, to_gossip_vitals
from .dynamic_labels import DynamicLabels
from .gpu_watch import GpuPoller
from .layers import RecordLayers, ReloadChanges

log: Log = Log("shoal.detect")

# Seconds that the start waits for a detection with hook programs. Detection without hooks takes a third of this time.
PROGRAMS_SECONDS = 1.0
# Seconds between two measurements of free disk space.
DISK_SECONDS = 30.0
# Seconds between two looks at the machine's CPUs and memory, so that the cluster knows of a resize within 30 s.
SIZE_SECONDS = 20.0


class NodeRecordManager:
    """Keeps the `RecordLayers` of the record up to date, and publishes the record.

    `send` publishes the encoded record. `disks`: the latest measurements of the state directory and the configured
    paths. `read_clock`: returns the clock reading for the record; None before the first vitals.
    """

    def __init__(
        self,
        name: str,
        detect: DetectConfig,
        configured: Mapping[str, CapValue],
        state: StateDirectory | None,
        send: Callable[[bytes], None],
    ) -> None:
        self._name = name
        self._state = state
        self._send = send
        self._layers = RecordLayers(detect, configured, DynamicLabels.load(state))
        self.label_changes: ChangeQueue = ChangeQueue()
        """Orders the changes of the run-time labels, and the reloads, which decide who may set which label."""
        self._is_partial = False
        self._logged: tuple[DetectWarning, ...] = ()
        self._logged_gpu_labels: list[str] = []
        """The labels that the latest `gpu.not_detected` has named, for as long as that warning holds."""
        self._published_clock: ClockReading | None = None
        # Without the lock, a check that began before a detection could restore old data.
        self._detecting = trio.Lock()
        self._gpu_watch = GpuPoller(lambda: self._layers.inventory, self.scan_gpus, self._measure_gpus)
        self._signs_of_gpus: object = None
        self.disks: Mapping[str, DiskSpace] = {}
        self.read_clock: Callable[[], ClockReading | None] = lambda: None
        self.reserved_gpus: Sequence[int | str] = ()
        """The setting `reserve.gpus`. These GPUs are out of service, so their faults give no warning."""
        self.may_override: Callable[[int], bool] = lambda _uid: True
        """Returns True if a user may override detected and configured labels."""
        self.on_slow_driver: Callable[[], None] = lambda: None
        """Called after each hardware detection whose result includes the label `gpu_driver_slow`."""
        self.on_gpus_changed: Callable[[], None] = lambda: None
        """Called after a change of `gpus`, also of their used memory, or of an answer of `gpu_is_gone`."""

    @property
    def record(self) -> NodeCapabilities:
        return self._layers.record

    @property
    def settings(self) -> DetectConfig:
        """The settings of detection, as of the last reload."""
        return self._layers.detect

    @property
    def detected_labels(self) -> Mapping[str, CapValue]:
        """The detected labels of the machine."""
        return self._layers.hardware.record.labels

    @property
    def operator_labels(self) -> dict[str, CapValue]:
        return self._layers.operator_labels

    @property
    def sources(self) -> dict[str, LabelSource]:
        return self._layers.sources

    @property
    def gpus(self) -> tuple[GpuDevice, ...]:
        """The individual GPUs, which claims can reserve unless they are faulty."""
        return self._layers.gpus

    def gpu_is_gone(self, identity: str) -> bool:
        """Returns True if a claim on this device must end. A device can be missing from `gpus` and not be gone."""
        is_offered = any(device.identity == identity and not device.is_lost for device in self.gpus)
        return not is_offered and self._layers.inventory.is_gone(identity)

    async def measure_gpus(self) -> None:
        """Refreshes `gpus` and their used memory. Concurrent callers share the work.

        If the driver is slow, its last figures stay, but for the processes that have ended since.
        """
        if not await self._gpu_watch.wait_for_measurement():
            inventory = self._layers.inventory.without_exited_processes(lambda pid: Path(f"/proc/{pid}").exists())
            self._set_layers(attrs.evolve(self._layers, inventory=inventory))

    @property
    def gpus_are_current(self) -> bool:
        """False after `measure_gpus` while a slow driver is still at work."""
        return self._gpu_watch.has_recent_measurement

    @property
    def has_suspended_nvidia(self) -> bool:
        """True if the machine has NVIDIA cards, and has been suspended since its boot."""
        return self.detected_labels.get("gpu_nvidia") is True and has_been_suspended()

    async def gpus_are_suspended(self) -> bool:
        """Returns True if the GPUs are suspended, so that a measurement would only wake them."""
        return await self._gpu_watch.gpus_are_suspended()

    def available_memory_mb(self) -> int | None:
        """Reads the main memory that is available now; None if unknown."""
        return survey.available_memory_mb() if self._layers.detect.enabled else self.sample_vitals().ram_available_mb

    @property
    def disk_free_mb(self) -> dict[str, int | None]:
        return {path: space.free_mb for path, space in self.disks.items()}

    @property
    def probe_seconds(self) -> Mapping[str, float]:
        """Duration of each probe in the last detection."""
        return self._layers.hardware.seconds

    @property
    def empty_mig_cards(self) -> tuple[int, ...]:
        """NVIDIA's numbers of the cards that were in MIG mode without instances at the last look."""
        return self._layers.inventory.look.empty_mig_cards

    @property
    def warnings(self) -> tuple[DetectWarning, ...]:
        """The current warnings, each once."""
        problem = "this label is not published, because the record is full; shorten or unset labels"
        omitted = (DetectWarning("labels", key, problem) for key in sorted(self._layers.omitted))
        flapping = "the GPU has failed repeatedly, and gets no work until it stays well; shoal reload ends the wait"
        waiting = (DetectWarning("gpus", identity, flapping) for identity in self._layers.inventory.on_probation)
        faulty = (
            DetectWarning("gpus", f"GPU {gpu.index}", gpu.condition.fault)
            for gpu in self.gpus
            if gpu.condition.fault and not gpu.matches_any_name(self.reserved_gpus)
        )
        own = (*self._layers.hardware.warnings, *faulty, *waiting, *omitted)
        return survey.unique_warnings((*own, *disk_warnings(self.disks)))

    def sample_vitals(self, reserved_mb: int = 0) -> Vitals:
        """Measures this machine's load. A simulated node reports an idle machine."""
        if not self._layers.detect.enabled:
            return to_gossip_vitals(simulated_vitals(self.record.labels), reserved_mb)
        return to_gossip_vitals({**self._layers.gpu_vitals, **survey.sample_vitals()}, reserved_mb)

    async def detect(self) -> None:
        """Detects this machine in a thread. Does not wait for slow hook programs; `finish_partial_detection` does."""
        async with self._detecting:
            config, hardware = self._layers.detect, None
            with trio.move_on_after(PROGRAMS_SECONDS if _has_hook_programs(config) else math.inf):
                hardware = await detect_hardware(config)
            if hardware is None:
                self._is_partial = True
                hardware = await detect_hardware(attrs.evolve(config, probes_dir=""))
        before = self._layers
        self._set_layers(before.with_detection(hardware, trio.current_time()).without_replaced(self.may_override))
        if self._layers.dynamic is not before.dynamic:
            await self._store_remaining_labels()

    async def finish_partial_detection(self) -> None:
        """Repeats the detection with hook programs if `detect` did not wait for them, and publishes changes."""
        if self._is_partial:
            self._is_partial = False
            with _logging_refusals():
                await self.reload(self._layers.detect, self._layers.configured)

    async def reload(self, detect: DetectConfig, configured: Mapping[str, CapValue]) -> ReloadChanges:
        """Repeats the detection, possibly with another configuration, and publishes all changes or none.

        Raises:
            Refused: the record or the configured labels would be too large; the old record stays in use.
        """
        async with self._detecting:
            hardware = await detect_hardware(detect)
            apply = partial(self._apply_detection, detect, configured, hardware)
            before, after = await self.label_changes.execute(lambda: PlannedChange(apply=apply))
        if after.dynamic is not before.dynamic:
            await self._store_remaining_labels()
        return ReloadChanges.between(before.record, after.record)

    def _apply_detection(
        self, detect: DetectConfig, configured: Mapping[str, CapValue], hardware: DetectedHardware
    ) -> tuple[RecordLayers, RecordLayers]:
        """Publishes and keeps the result of a reload. Returns the layers before and after it."""
        before = self._layers
        layers = attrs.evolve(before, detect=detect, configured=configured, omitted=frozenset())
        layers = layers.with_detection(hardware, trio.current_time()).without_replaced(self.may_override)
        layers.check_configured_size()
        if before.omitted:
            layers = self._publish_what_fits(layers, unless=before)
        elif layers.differs_from(before):
            self._publish(layers)
        self._set_layers(layers)
        return before, layers

    async def _store_remaining_labels(self) -> None:
        """Stores the run-time labels after a detection has replaced some of them.

        This write follows the change and may fail, because the next start would drop the same labels again.
        """

        def plan() -> PlannedChange[None]:
            return PlannedChange(store=self._label_writer(self._layers.dynamic), apply=lambda: None)

        with contextlib.suppress(ShoalError):
            await self.label_changes.execute(plan)

    def _set_layers(self, layers: RecordLayers) -> None:
        """Makes `layers` the current ones, and tells the log and `on_gpus_changed` what is new."""
        before, self._layers = self._layers, layers
        self._log_warnings()
        self._log_undetected_gpus()
        if "gpu_driver_slow" in self.detected_labels:
            self.on_slow_driver()
        old, new = before.inventory.listed_gpus, layers.inventory.listed_gpus
        for identity in sorted(old.keys() - new.keys()):
            log.warning("gpu.withdrawn", gpu=identity, vendor=old[identity].vendor, model=old[identity].group().model)
        if before.gpus != layers.gpus or not before.inventory.agrees_on_gone_gpus(layers.inventory):
            self.on_gpus_changed()

    @trio.lowlevel.enable_ki_protection
    async def watch_disks(self) -> None:
        """Measures the disks every `DISK_SECONDS`."""
        while True:
            await self.measure_disks()
            await trio.sleep(DISK_SECONDS)

    @trio.lowlevel.enable_ki_protection
    async def watch_gpus(self) -> None:
        await self._gpu_watch.run()

    @trio.lowlevel.enable_ki_protection
    async def watch_cpus_and_memory(self) -> None:
        while True:
            await trio.sleep(SIZE_SECONDS)
            await self.check_cpus_and_memory()

    async def check_cpus_and_memory(self) -> None:
        """Publishes the machine's CPUs and memory if they have changed. Claims stay, even if they no longer fit."""
        async with self._detecting:
            hardware = await with_current_cpus_and_memory(before := self._layers.hardware)
            if hardware is not before:
                changes = ReloadChanges.between(before.record, hardware.record)
                if changes.labels_changed:
                    log.info("detect.resized", labels=changes.labels_changed)
                self._publish_and_set_layers(attrs.evolve(self._layers, hardware=hardware))

    async def scan_gpus(self) -> None:
        """Looks at the GPUs again, if the machine may have any, and publishes what has changed."""
        async with self._detecting:
            if not self._layers.detect.enabled:
                return
            if self._layers.inventory.is_empty:
                before = self._signs_of_gpus
                self._signs_of_gpus = await trio.to_thread.run_sync(
                    gpu_check.hotplug_fingerprint, before, abandon_on_cancel=True
                )
                if before is not None and self._signs_of_gpus == before:
                    return
            look = await trio.to_thread.run_sync(gpu_check.scan_gpus, abandon_on_cancel=True)
            self._publish_and_set_layers(
                self._layers.with_inventory(self._layers.inventory.after_scan(look, trio.current_time()))
            )

    @property
    def only_for(self) -> str:
        return self._layers.only_for

    def set_only_for(self, key: str, value: CapValue) -> None:
        """Publishes the setting `node.only_for`. Its label gets this value, unless something else sets the label."""
        if key != self._layers.only_for or not same_type_and_value(value, self._layers.only_for_value):
            self._publish_and_set_layers(attrs.evolve(self._layers, only_for=key, only_for_value=value))

    def _publish_and_set_layers(self, layers: RecordLayers) -> None:
        """Keeps layers in which the machine has changed, and publishes them as far as they fit."""
        if layers.differs_from(self._layers):
            with _logging_refusals():
                layers = self._publish_what_fits(layers)
        self._set_layers(layers)

    async def _measure_gpus(self) -> bool:
        """Updates memory and condition of the GPUs. Returns False if the drivers show others than at the last look."""
        gpus = self._layers.inventory.responsive_gpus
        now = await trio.to_thread.run_sync(gpu_check.measure_gpus, gpus, abandon_on_cancel=True)
        if now is not None and (inventory := self._layers.inventory.with_measurements(now)) != self._layers.inventory:
            self._set_layers(attrs.evolve(self._layers, inventory=inventory))
        return now is not None

    async def measure_disks(self) -> None:
        state = [str(self._state.path)] if self._state is not None else []
        paths = dict.fromkeys([*state, *self._layers.detect.disk_paths])
        self.disks = await measure_disks([*paths]) if paths else {}
        self._log_warnings()

    def _log_warnings(self) -> None:
        """Logs each warning once, and again only if it was gone in between."""
        before, self._logged = self._logged, self.warnings[: survey.MAX_WARNINGS]
        for warning in self._logged:
            if warning not in before:
                log.warning("detect.warning", what=str(warning))

    def _log_undetected_gpus(self) -> None:
        """Logs labels that show GPUs which nobody can claim. They may be meant so, and are none of the `warnings`."""
        keys = self._layers.labels_of_undetected_gpus
        if keys and keys != self._logged_gpu_labels:
            hint = (
                "labels add no GPUs, so shoal gpus and claims see only the detected ones;"
                " to simulate GPUs, use --no-detect (detect.enabled = false)"
            )
            log.warning("gpu.not_detected", labels=keys, detected=len(self.gpus), hint=hint)
        self._logged_gpu_labels = keys

    def publish_trimmed(self) -> None:
        """Publishes the record without labels that do not fit. Raises Refused if configured labels are too large."""
        self._layers.check_configured_size()
        self._set_layers(self._publish_what_fits(self._layers))

    def publish(self) -> None:
        """Publishes the record. Raises Refused when it is too large."""
        self._publish(self._layers)

    def refresh_clock(self) -> None:
        """Publishes the record again when its clock reading is no longer valid, because a clock was changed."""
        reading = self.read_clock()
        if reading is not None and (
            self._published_clock is None or not self._published_clock.has_same_offsets(reading)
        ):
            self.publish_trimmed()  # the new reading can be a few bytes longer, and a full record has no space for them

    def _publish_what_fits(self, layers: RecordLayers, unless: RecordLayers | None = None) -> RecordLayers:
        """Publishes the record with as few labels omitted as possible, and returns the layers that were published.

        Sends nothing if other nodes would see no difference from the layers in `unless`.
        """
        smallest = layers
        for smallest in layers.with_ever_fewer_labels():
            if unless is not None and not smallest.differs_from(unless):
                return smallest
            with contextlib.suppress(Refused):
                return self._publish(smallest)
        return self._publish(smallest)  # nothing fits: repeat the last attempt to raise its Refused

    def _publish(self, layers: RecordLayers) -> RecordLayers:
        reading = self.read_clock()
        self._send(self._encode(layers, reading))
        self._published_clock = reading
        return layers

    def _encode(self, layers: RecordLayers, reading: ClockReading | None) -> bytes:
        """Returns the record as gossip sends it. Raises Refused when it is too large."""
        hint = "use fewer or shorter labels"
        try:
            data = RecordPayload(
                self._name, __version__, layers.record, clock=reading, sources=layers.sources, only_for=layers.only_for
            ).encode()
        except RecordError as error:
            raise Refused(str(error), hint=hint) from error
        if len(data) > MAX_SECTION_BYTES:
            raise Refused(f"the record would have {len(data)} bytes, which is more than gossip can send", hint=hint)
        return data

    def plan_set_labels(self, labels: Mapping[str, CapValue], uid: int | None = None) -> PlannedChange[None]:
        """Plans to set labels at run time, all or none, for `label_changes`. `uid`: the user who sets them.

        Raises:
            BadArgument: an invalid key or value.
            Refused: the record would be too large.
        """
        dynamic = self._layers.dynamic.with_labels(labels, uid)
        self._check_size_with(dynamic)
        return PlannedChange(store=self._label_writer(dynamic), apply=partial(self._apply_labels, dynamic))

    def plan_unset_labels(self, keys: Sequence[str]) -> PlannedChange[Sequence[str]]:
        """Plans to remove labels that were set at run time, for `label_changes`. The result is their keys.

        Raises:
            Refused: a label comes from detection or configuration.
        """
        removed = [key for key in keys if key in self._layers.dynamic.values]
        for key in keys:
            if key not in removed and key in self.record.labels:
                raise Refused(f"the label {key!r} was not set at run time", hint=self._unset_hint(key))
        if not removed:
            return PlannedChange(apply=lambda: removed)
        dynamic = self._layers.dynamic.without_keys(removed)
        self._check_size_with(dynamic)  # a longer label may come out from under a removed one

        def apply() -> Sequence[str]:
            self._apply_labels(dynamic)
            return removed

        return PlannedChange(store=self._label_writer(dynamic), apply=apply)

    def _check_size_with(self, dynamic: DynamicLabels) -> None:
        """Raises Refused if these labels make the record too large. A record that omits labels already may change."""
        if not self._layers.omitted:
            self._encode(attrs.evolve(self._layers, dynamic=dynamic), self.read_clock())

    def _label_writer(self, dynamic: DynamicLabels) -> Callable[[], None] | None:
        if self._state is None:
            return None
        return partial(dynamic.save, self._state)

    def _apply_labels(self, dynamic: DynamicLabels) -> None:
        # The other layers are read only now, because the GPUs or the machine's size may have changed during the write.
        layers = attrs.evolve(self._layers, dynamic=dynamic)
        with _logging_refusals():
            layers = self._publish_what_fits(layers)
        self._set_layers(layers)

    def _unset_hint(self, key: str) -> str:
        if key in self._layers.configured:
            return "remove the label from the configuration, then run shoal reload"
        if key == self.only_for and key not in self.detected_labels:
            return "remove node.only_for from the configuration, then restart the agent"
        return "a detected label cannot be removed; set another value to override it"


def _has_hook_programs(config: DetectConfig) -> bool:
    try:
        return config.enabled and bool(config.probes_dir) and any(Path(config.probes_dir).iterdir())
    except OSError:
        return False


@contextlib.contextmanager
def _logging_refusals() -> Generator[None]:
    """Logs a refused record instead of raising, for changes that no caller waits for."""
    try:
        yield
    except (ShoalError, GossipError) as error:
        log.warning("record.not_published", error=str(error))
