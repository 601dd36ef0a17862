"""This node's own record: detected labels with the operator's labels over them, published after each change."""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import attrs
import structlog
import trio

from ....capabilities import survey
from ....capabilities.gpu_check import CHECK_SECONDS
from ....capabilities.record.record import MAX_RECORD_BYTES, NodeCapabilities
from ....capabilities.survey import DetectWarning
from ....capabilities.values.errors import RecordError
from ....capabilities.values.labels import lookup
from ....capabilities.values.values import CapValue
from ....gossip.values.errors import GossipError
from ....gossip.values.member import SECTION_LIMIT
from ....gossip.values.vitals import Vitals
from ...config.config import DetectConfig
from ...errors import Refused, ShoalError
from ..claims.devices import Device, devices_in
from ..clock import ClockReading
from ..hardware import Detected, checked, detected, disk_warnings, free_mib, pretended_gpus
from ..sections import CONFIGURED, UNKNOWN_USER, LabelSource, RecordPayload
from ..state.directory import StateDirectory
from ..vitals import pretended, vitals_from
from .reloaded import Reloaded
from .runtime_labels import RuntimeLabels
from .size_limit import CONFIGURED_SHARE, label_bytes, surplus

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.detect")

# Seconds that the start waits for a detection with hook programs. Detection without hooks takes a third of this time.
PROGRAMS_SECONDS = 1.0


class OwnRecord:
    """Combines the detected labels, those of the configuration, and those set at run time.

    Later ones override earlier ones, in this order. `send` publishes the encoded record, or raises Refused when it is
    too large. `free_mib`: free space of the state directory and the configured paths; None if unknown. `read_clock`:
    returns the clock reading for the record; None before the first vitals.
    """

    def __init__(  # noqa: PLR0913 - the record's inputs and a callback
        self,
        name: str,
        version: str,
        detect: DetectConfig,
        configured: Mapping[str, CapValue],
        state: StateDirectory | None,
        *,
        send: Callable[[bytes], None],
    ) -> None:
        self._name = name
        self._version = version
        self._config = detect
        self._configured: Mapping[str, CapValue] = configured
        self._state = state
        self._send = send
        self._set: RuntimeLabels = RuntimeLabels.stored(state)
        self._omitted: frozenset[str] = frozenset()
        """Keys that do not fit into the record (see `fit`)."""
        self._known = Detected()
        self._is_partial = False
        self._logged: tuple[DetectWarning, ...] = ()
        # Without the lock, a check that began before a detection could restore old data.
        self._looking = trio.Lock()
        self.free_mib: Mapping[str, int | None] = {}
        self.read_clock: Callable[[], ClockReading | None] = lambda: None
        self.reserved: Callable[[], int] = lambda: 0
        self.may_override: Callable[[int], bool] = lambda _uid: True
        """Returns True if a user may replace labels of detection and configuration."""
        self._published_clock: ClockReading | None = None

    async def detect(self) -> None:
        """Detects this machine in a thread. Does not wait for slow hook programs; `complete` does."""
        async with self._looking:
            if not self._has_programs():
                self._known = await detected(self._config)
            else:
                with trio.move_on_after(PROGRAMS_SECONDS) as slow:
                    self._known = await detected(self._config)
                if slow.cancelled_caught:
                    self._is_partial = True
                    self._known = await detected(attrs.evolve(self._config, probes_dir=""))
        stored = self._set
        self._drop_replaced()
        self._store_if_new(stored)
        self._log_warnings()

    def _drop_replaced(self) -> None:
        """Removes run-time labels that now hide a detected or configured label, unless their user may override it."""
        defined = self._known.record.labels.keys() | self._configured.keys()
        # A missing well-known key means that detection did not find the feature.
        defined |= set(filter(lookup, self._set.values))
        self._set = self._set.without_replaced(defined, self.may_override)

    def _store_if_new(self, before: RuntimeLabels) -> None:
        if self._set is not before and self._state is not None:
            with contextlib.suppress(ShoalError):  # then the next start drops the labels again
                self._set.save(self._state)

    async def complete(self) -> None:
        """Repeats the detection with hook programs if `detect` did not wait for them, and publishes changes."""
        if not self._is_partial:
            return
        self._is_partial = False
        try:
            await self.reload(self._config, self._configured)
        except (ShoalError, GossipError) as error:
            log.warning("record.not_published", error=str(error))

    def _has_programs(self) -> bool:
        try:
            return self._config.enabled and any(Path(self._config.probes_dir).iterdir())
        except OSError:
            return False

    async def reload(self, detect: DetectConfig, configured: Mapping[str, CapValue]) -> Reloaded:
        """Repeats the detection, possibly with another configuration, and publishes changes, all or none.

        Raises:
            Refused: the record would be too large; the old one stays in use.
        """
        async with self._looking:
            known = await detected(detect)
            record, stored = self.record, self._set
            before = self._known, self._config, self._configured, self._set, self._omitted
            self._known, self._config, self._configured = known, detect, configured
            try:
                self._drop_replaced()
                if self._omitted:
                    self.fit()
                self._publish_if_new(record)
            except (ShoalError, GossipError):
                self._known, self._config, self._configured, self._set, self._omitted = before
                raise
            self._store_if_new(stored)
        self._log_warnings()
        return Reloaded.between(record, self.record)

    async def check(self) -> None:
        """Checks the GPUs, if there are any, and removes failed ones from the record at once."""
        async with self._looking:
            if not any(group.kind == "gpu" for group in self._known.record.devices):
                return
            record = self.record
            self._known = await checked(self._known)
            try:
                self._publish_if_new(record)
            except (ShoalError, GossipError) as error:
                log.warning("record.not_published", error=str(error))
        self._log_warnings()

    @trio.lowlevel.enable_ki_protection
    async def watch(self) -> None:
        """Checks GPUs and disks periodically."""
        while True:
            await self.measure_disks()
            await trio.sleep(CHECK_SECONDS)
            if self._config.enabled:
                await self.check()

    async def measure_disks(self) -> None:
        state = [str(self._state.path)] if self._state is not None else []
        paths = dict.fromkeys([*state, *self._config.disk_paths])
        self.free_mib = await free_mib([*paths]) if paths else {}
        self._log_warnings()

    @property
    def survey_seconds(self) -> Mapping[str, float]:
        """Duration of each probe in the last detection."""
        return self._known.seconds

    @property
    def warnings(self) -> tuple[DetectWarning, ...]:
        """The current warnings, each once."""
        return survey.distinct((*self._known.warnings, *self._no_room(), *disk_warnings(self.free_mib)))

    def _log_warnings(self) -> None:
        """Logs each warning once, and again only if it was gone in between."""
        before, self._logged = self._logged, self.warnings[: survey.WARNINGS]
        for warning in self._logged:
            if warning not in before:
                log.warning("detect.warning", what=str(warning))

    def publish(self) -> None:
        """Publishes the record. Raises Refused when it is too large."""
        self._send(self.payload())

    def _publish_if_new(self, before: NodeCapabilities) -> None:
        if self.record != before:
            self.publish()

    def fit(self) -> None:
        """Omits labels that do not fit into the record, and adds them again when there is space.

        Raises:
            Refused: the configured labels alone are too large.
        """
        if (wanted := label_bytes(self._configured)) > CONFIGURED_SHARE:
            raise Refused(
                f"configured labels take {wanted if wanted <= MAX_RECORD_BYTES else 'too many'} bytes; at"
                f" most {CONFIGURED_SHARE} fit beside the detected labels",
                hint="use fewer or shorter labels",
            )
        detected, configured = self._known.record.labels, self._configured
        self._omitted = surplus(detected, configured, self._set.values, self._fits_without)
        self._log_warnings()

    def _fits_without(self, omitted: frozenset[str]) -> bool:
        self._omitted = omitted
        try:
            return len(self.payload()) <= SECTION_LIMIT
        except Refused:
            return False

    def _no_room(self) -> tuple[DetectWarning, ...]:
        problem = "not published: the record is full; shorten or unset labels"
        return tuple(DetectWarning("labels", key, problem) for key in sorted(self._omitted))

    def keep_clock(self) -> None:
        """Publishes the record again when its clock reading is no longer valid, because a clock was changed."""
        reading = self.read_clock()
        if reading is not None and (self._published_clock is None or not self._published_clock.still_holds(reading)):
            self.publish()

    def vitals(self) -> Vitals:
        """Measures this machine's load. A simulated node reports an idle machine."""
        if not self._config.enabled:
            return vitals_from(pretended(self.record.labels), reserved_mb=self.reserved())
        return vitals_from({**self._known.vitals, **survey.sample_vitals()}, reserved_mb=self.reserved())

    @property
    def record(self) -> NodeCapabilities:
        detected = self._known.record
        if self._omitted:
            kept = {key: value for key, value in detected.labels.items() if lookup(key) or key not in self._omitted}
            detected = attrs.evolve(detected, labels=kept)
        record = detected.with_labels(self._in_record(self._configured)).with_labels(self._in_record(self._set.values))
        return record if self._config.enabled else attrs.evolve(record, devices=pretended_gpus(record.labels))

    @property
    def gpus(self) -> tuple[Device, ...]:
        """The individual GPUs, which claims can reserve."""
        return self._known.gpus if self._config.enabled else devices_in(self.record.devices)

    def _in_record(self, labels: Mapping[str, CapValue]) -> Mapping[str, CapValue]:
        if not self._omitted:
            return labels
        return {key: value for key, value in labels.items() if key not in self._omitted}

    @property
    def operator_labels(self) -> dict[str, CapValue]:
        """The labels from configuration and operators."""
        return dict(sorted({**self._configured, **self._set.values}.items()))

    @property
    def sources(self) -> dict[str, LabelSource]:
        """The source of each operator label."""
        return {
            key: LabelSource(
                self._set.users.get(key, UNKNOWN_USER) if key in self._set.values else CONFIGURED,
                self.detected.get(key),
            )
            for key in self.operator_labels
        }

    @property
    def detected(self) -> Mapping[str, CapValue]:
        """The detected labels of the machine."""
        return self._known.record.labels

    def payload(self) -> bytes:
        """Returns the encoded record. Raises Refused when it is too large."""
        self._published_clock = self.read_clock()
        try:
            return RecordPayload(
                self._name, self._version, self.record, clock=self._published_clock, sources=self.sources
            ).encode()
        except RecordError as error:
            raise Refused(str(error), hint="use fewer or shorter labels") from error

    def set_labels(self, labels: Mapping[str, CapValue], uid: int | None = None) -> None:
        """Sets labels at run time, all or none: checked, then published, then stored. `uid`: the user who sets them.

        Raises:
            BadArgument: an invalid key or value.
            Refused: the record would be too large.
            StateUnusable: the labels cannot be stored; the change is undone.
        """
        self._change(self._set.adding(labels, uid))

    def unset_labels(self, keys: Sequence[str]) -> list[str]:
        """Removes labels that were set at run time, and returns their keys.

        Raises:
            Refused: a label comes from detection or configuration.
        """
        gone = [key for key in keys if key in self._set.values]
        for key in keys:
            if key not in gone and key in self.record.labels:
                raise Refused(f"the label {key!r} was not set at run time", hint=self._why_not(key))
        if gone:
            self._change(self._set.without(gone))
        return gone

    def _change(self, labels: RuntimeLabels) -> None:
        before = self._set, self._omitted
        self._set = labels
        published = False
        if self._omitted:
            self.fit()
        try:
            self.publish()
            published = True
            if self._state is not None:
                labels.save(self._state)
        except (ShoalError, GossipError):
            self._set, self._omitted = before
            if published:
                self.publish()
            raise

    def _why_not(self, key: str) -> str:
        if key in self._configured:
            return "it comes from the configuration: remove it there and reload"
        return "it was detected; set it to another value to override it"
