"""Vitals: the load of a node in a row of 30 bytes, big-endian. All bits set means unknown."""

from __future__ import annotations

import struct

import attrs

from .errors import WireError

PACKED_BYTES = 30
COUNTER_BYTES = 4  # the counter is the first field, so that packed rows sort by it
TICK = 0.1  # seconds of the owner's monotonic clock per step of the counter
# A node starts a new generation when forged vitals raise its counter this far. Its own clock would take 6.8 years.
COUNTER_RENEWAL = 1 << 31

_FIXED = struct.Struct(">I3sH3s3s3s3sHHHBBB")
_U16 = 0xFFFF
_U24 = 0xFFFFFF
_U8 = 0xFF
_BITS3 = 7
_BITS2 = 3

# A new row is sent when one value changed by at least its step below, and by this share of the old value.
_SHARE = 0.05
_MEMORY_STEP = 256  # MiB: a smaller change does not affect placement
_LOAD_STEP = 25  # hundredths of a runnable task
_BUSY_STEP = 50  # thousandths
_PSI_STEP = 200  # hundredths of a percent
_THERMAL_STEP = 3  # degrees
_BATTERY_STEP = 2  # percent


@attrs.frozen(kw_only=True)
class Vitals:
    """The load of a node. None: unknown.

    A value outside the range of its field is sent as the nearest possible value.
    """

    counter: int = 0
    """Version of the vitals, set by `Node.set_vitals`. Within a generation, the higher counter wins.

    It counts ticks of 0.1 s since the owner's start, so that others know its clock without comparing wall clocks (see
    `Member.began_at`).
    """
    load1_centi: int | None = None
    cpu_busy_permille: int | None = None
    ram_available_mb: int | None = None
    reserved_mb: int | None = None
    """Memory reserved by all resource claims on the node."""
    gpu_vram_free_mb: int | None = None
    gpu_vram_free_total_mb: int | None = None
    psi_cpu_some_avg10_centi: int | None = None
    """Pressure stall time (PSI) in hundredths of a percent, averaged over 10 s, as in all `psi_` fields."""
    psi_memory_some_avg10_centi: int | None = None
    psi_memory_full_avg10_centi: int | None = None
    thermal_max_celsius: int | None = None
    battery_percent: int | None = None
    pressure: int | None = None
    """0 none, 1 low, 2 medium, 3 high."""
    thermal_state: int | None = None
    """0 nominal, 1 fair, 2 serious, 3 critical."""
    power_source: int | None = None
    """0 mains, 1 battery."""

    def pack(self) -> bytes:
        bits = (
            _fit(self.pressure, _BITS3) << 5 | _fit(self.thermal_state, _BITS3) << 2 | _fit(self.power_source, _BITS2)
        )
        return _FIXED.pack(
            self.counter,
            _fit(self.load1_centi, _U24).to_bytes(3, "big"),
            _fit(self.cpu_busy_permille, _U16),
            _fit(self.ram_available_mb, _U24).to_bytes(3, "big"),
            _fit(self.reserved_mb, _U24).to_bytes(3, "big"),
            _fit(self.gpu_vram_free_mb, _U24).to_bytes(3, "big"),
            _fit(self.gpu_vram_free_total_mb, _U24).to_bytes(3, "big"),
            _fit(self.psi_cpu_some_avg10_centi, _U16),
            _fit(self.psi_memory_some_avg10_centi, _U16),
            _fit(self.psi_memory_full_avg10_centi, _U16),
            _fit(self.thermal_max_celsius, _U8),
            _fit(self.battery_percent, _U8),
            bits,
        )

    @classmethod
    def unpack(cls, data: bytes) -> Vitals:
        """Unpacks 30 bytes; every bit pattern is valid. Raises WireError for another length."""
        if len(data) != PACKED_BYTES:
            raise WireError("vitals", f"{PACKED_BYTES} bytes", len(data))
        counter, load1, busy, available, reserved, best, total, cpu, some, full, thermal, battery, bits = _FIXED.unpack(
            data
        )
        return cls(
            counter=counter,
            load1_centi=_known24(load1),
            cpu_busy_permille=_known(busy, _U16),
            ram_available_mb=_known24(available),
            reserved_mb=_known24(reserved),
            gpu_vram_free_mb=_known24(best),
            gpu_vram_free_total_mb=_known24(total),
            psi_cpu_some_avg10_centi=_known(cpu, _U16),
            psi_memory_some_avg10_centi=_known(some, _U16),
            psi_memory_full_avg10_centi=_known(full, _U16),
            thermal_max_celsius=_known(thermal, _U8),
            battery_percent=_known(battery, _U8),
            pressure=_known(bits >> 5, _BITS3),
            thermal_state=_known(bits >> 2 & _BITS3, _BITS3),
            power_source=_known(bits & _BITS2, _BITS2),
        )


# Field, smallest step that is worth sending, and the share of the old value that must change too.
_QUANTA: tuple[tuple[str, int, float], ...] = (
    ("load1_centi", _LOAD_STEP, _SHARE),
    ("cpu_busy_permille", _BUSY_STEP, 0.0),
    ("ram_available_mb", _MEMORY_STEP, _SHARE),
    ("reserved_mb", 1, 0.0),
    ("gpu_vram_free_mb", _MEMORY_STEP, _SHARE),
    ("gpu_vram_free_total_mb", _MEMORY_STEP, _SHARE),
    ("psi_cpu_some_avg10_centi", _PSI_STEP, _SHARE),
    ("psi_memory_some_avg10_centi", _PSI_STEP, 0.0),
    ("psi_memory_full_avg10_centi", _PSI_STEP, 0.0),
    ("thermal_max_celsius", _THERMAL_STEP, 0.0),
    ("battery_percent", _BATTERY_STEP, 0.0),
    ("pressure", 1, 0.0),
    ("thermal_state", 1, 0.0),
    ("power_source", 1, 0.0),
)


def is_significant(old: Vitals, new: Vitals) -> bool:
    """Returns True when a field differs by at least its step (see `_QUANTA`)."""
    for name, step, share in _QUANTA:
        before, after = getattr(old, name), getattr(new, name)
        if before is None or after is None:
            if before is not after:
                return True
        elif abs(after - before) >= max(step, share * before):
            return True
    return False


def _fit(value: int | None, unknown: int) -> int:
    if value is None:
        return unknown
    return min(max(value, 0), unknown - 1)


def _known(value: int, unknown: int) -> int | None:
    return None if value == unknown else value


def _known24(data: bytes) -> int | None:
    return _known(int.from_bytes(data, "big"), _U24)
