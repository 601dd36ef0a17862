"""A session with NVML, which queries every attribute of every device separately.

Unusable devices are not counted: a GPU that is lost (error 15), needs a reset (16), or belongs to another user (4), and
the parent of MIG instances.
"""

import re
from collections.abc import Mapping, Sequence
from typing import cast

import attrs

from ..access.findings import DetectedGpu, readable
from ..access.nvml import (
    FUNCTION_NOT_FOUND,
    GPU_IS_LOST,
    NO_PERMISSION,
    NOT_SUPPORTED,
    RESET_REQUIRED,
    UNKNOWN,
    Nvml,
    NvmlDecodeError,
    NvmlFault,
    called,
)
from ..access.reader import MIB, ProbeFiles
from ..host.memory import machine_memory_mb
from .cuda_visible import visible_count
from .pci import normal_address, numa_node

# Limits of GPUs per machine and of MIG instances per GPU. A larger count from NVML is treated as invalid.
MOST_GPUS = 256
MOST_INSTANCES = 16
# MIG instances to try when the driver does not report their maximum; all generations so far have at most seven.
USUAL_INSTANCES = 7

# Errors after which a device is unusable.
FATAL = frozenset({GPU_IS_LOST, RESET_REQUIRED})
# Errors that cause no warning: they are normal for devices without a feature, old drivers, and containers.
ORDINARY = frozenset({NOT_SUPPORTED, FUNCTION_NOT_FOUND})

# Compute capabilities that only systems on chip have, where CPU and GPU share one memory.
INTEGRATED_COMPUTE = frozenset({302, 503, 602, 702, 807, 1001, 1100, 1201})
_INTEGRATED_NAME = re.compile(r"\b(gb1[0-9]|orin|thor|xavier|tegra|jetson|nvgpu|n1x?)\b", re.IGNORECASE)

# nvmlBrandType_t. Unknown numbers are brands of a newer driver.
BRANDS = {
    1: "quadro", 2: "tesla", 3: "nvs", 4: "grid", 5: "geforce", 6: "titan", 7: "vapps", 8: "vpc", 9: "vcs", 10: "vws",
    11: "cloud-gaming", 12: "quadro-rtx", 13: "rtx", 14: "nvidia", 15: "geforce-rtx", 16: "titan-rtx",
}  # fmt: skip


class _Unusable(Exception):
    """The current device failed with this error."""

    def __init__(self, fault: NvmlFault) -> None:
        super().__init__(str(fault))
        self.fault = fault


@attrs.frozen
class NvmlSession:
    """An open NVML session, valid between nvmlInit and nvmlShutdown."""

    nvml: Nvml
    files: ProbeFiles
    arm: bool

    def refused(self, what: str, fault: NvmlFault) -> None:
        self.files.findings.label("gpu_error", f"nvml:{fault.code}", "NVML")
        self.files.findings.warn(f"NVML {what}", fault)

    def survey(self, visible: str | None) -> int | None:
        """Detects driver and devices, and returns the number of devices; None when NVML does not report it.

        `visible`: the value of CUDA_VISIBLE_DEVICES, if set.
        """
        findings = self.files.findings
        count = self._count()
        if count is None:
            return None
        findings.label("nvidia_driver", readable(text(self.ask("nvmlSystemGetDriverVersion"))), "NVML")
        findings.label("cuda", self._cuda(), "NVML")
        if count == 0:
            return count
        handles: list[object] = []
        facts: list[DeviceFacts] = []
        failed = sum(not self._looked_at(index, handles, facts) for index in range(count))
        findings.label("gpu_physical_count", count, "NVML")
        findings.label("gpu_failed_count", failed, "NVML")
        self._shared_labels(facts)
        if visible is not None:
            ids = self._ids(handles) if "GPU-" in visible else []
            instances = self._ids([handle for fact in facts for handle in fact.instances]) if "MIG-" in visible else []
            shown = visible_count(visible, count, ids, instances)
            findings.label("gpu_visible_count", shown, "env CUDA_VISIBLE_DEVICES")
        return count

    def _count(self) -> int | None:
        """Returns the number of devices; None, with a warning, when the driver does not report it."""
        try:
            count = called(self.nvml, "nvmlDeviceGetCount")
        except NvmlFault as fault:
            self.refused("nvmlDeviceGetCount", fault)
            return None
        except NvmlDecodeError as garbled:
            count = garbled
        if type(count) is not int or not 0 <= count <= MOST_GPUS:
            self.files.findings.warn("NVML nvmlDeviceGetCount", f"not a number of GPUs: {count!r}"[:80])
            return None
        return count

    def _looked_at(self, index: int, handles: list[object], facts: "list[DeviceFacts]") -> bool:
        """Queries device `index`, and appends to `handles` and `facts`. Returns False if the device has failed.

        A device that this process may not open is skipped, and does not count as failed.
        """
        try:
            handle = self._handle(index)
            if handle is not None:
                handles.append(handle)
                facts.append(self._device(handle))
        except _Unusable as unusable:
            self.refused(f"device {index}", unusable.fault)
            return False
        return True

    def _ids(self, handles: Sequence[object]) -> list[str | None]:
        return [text(self.ask("nvmlDeviceGetUUID", handle)) for handle in handles]

    def _shared_labels(self, facts: "Sequence[DeviceFacts]") -> None:
        findings = self.files.findings
        for fact in facts:
            findings.gpus.extend(fact.gpus)
        divided = [fact.divided for fact in facts if fact.divided is not None]
        if divided:
            findings.label("gpu_mig", any(divided), "NVML")
        corrected = [fact.ecc for fact in facts if fact.ecc is not None]
        if corrected:
            findings.label("gpu_ecc", all(corrected), "NVML")
        brands = sorted({fact.brand for fact in facts if fact.brand is not None})
        findings.label("gpu_brand", ",".join(brands), "NVML")

    def _cuda(self) -> int | None:
        version = self.ask("nvmlSystemGetCudaDriverVersion_v2") or self.ask("nvmlSystemGetCudaDriverVersion")
        if type(version) is not int or not 1000 <= version < 1_000_000:
            return None
        return version // 1000 * 100 + version % 1000 // 10

    def _handle(self, index: int) -> object | None:
        """Returns the handle; None for a device that this process may not open, because it belongs to another user."""
        try:
            return called(self.nvml, "nvmlDeviceGetHandleByIndex", index)
        except NvmlFault as fault:
            if fault.code == NO_PERMISSION:
                self.files.findings.warn(f"NVML device {index}", fault)
                return None
            raise _Unusable(fault) from fault
        except NvmlDecodeError as garbled:
            raise _Unusable(NvmlFault(UNKNOWN)) from garbled

    def _device(self, handle: object) -> "DeviceFacts":
        """Returns all facts about one device. Raises _Unusable if an answer says that it is lost."""
        asked = _DeviceQueries(self)
        name = readable(text(asked("nvmlDeviceGetName", handle)))
        mode = numbers(asked("nvmlDeviceGetMigMode", handle))
        compute = _compute(numbers(asked("nvmlDeviceGetCudaComputeCapability", handle)))
        numa = self._numa(asked("nvmlDeviceGetPciInfo", handle))
        ecc = numbers(asked("nvmlDeviceGetEccMode", handle))
        brand = asked("nvmlDeviceGetBrand", handle)
        memory = self._memory(asked, handle)
        if asked.answers == 0 and UNKNOWN in asked.codes:
            raise _Unusable(NvmlFault(UNKNOWN))
        divided = mode[0] == 1 if mode else None
        parent = DetectedGpu(
            vendor="nvidia",
            name=name,
            compute=compute,
            numa=numa,
            mig=False if divided is False else None,
            source="NVML",
            uuid=readable(text(asked("nvmlDeviceGetUUID", handle))),
        )
        instances = self._instances(asked, handle) if divided else []
        if divided:
            gpus = [self._instance(asked, instance, parent) for instance in instances]
        else:
            gpus = [self._whole(parent, memory, refused=NOT_SUPPORTED in asked.codes_of("nvmlDeviceGetMemoryInfo"))]
        return DeviceFacts(
            gpus=gpus,
            instances=instances,
            divided=divided,
            ecc=ecc[0] == 1 if ecc else None,
            brand=BRANDS.get(brand) if isinstance(brand, int) else None,
        )

    def _whole(self, parent: DetectedGpu, memory: tuple[int | None, int | None], *, refused: bool) -> DetectedGpu:
        total, free = memory
        unified = parent.compute in INTEGRATED_COMPUTE or _INTEGRATED_NAME.search(parent.name or "") is not None
        # Every discrete GPU reports its memory. On Arm, "not supported" means that the GPU shares the main memory.
        if unified or (total is None and refused and self.arm):
            return attrs.evolve(parent, unified=True, integrated=True, shared_mb=machine_memory_mb(self.files))
        known = total is not None
        return attrs.evolve(
            parent, vram_mb=total, free_mb=free, unified=False if known else None, integrated=False if known else None
        )

    def _instances(self, asked: "_DeviceQueries", handle: object) -> list[object]:
        """Returns the handles of a GPU's MIG instances. Unused positions answer "not found"."""
        most = asked("nvmlDeviceGetMaxMigDeviceCount", handle)
        if type(most) is not int or not 0 < most <= MOST_INSTANCES:
            most = USUAL_INSTANCES
        handles = (asked("nvmlDeviceGetMigDeviceHandleByIndex", handle, position) for position in range(most))
        return [instance for instance in handles if instance is not None]

    def _instance(self, asked: "_DeviceQueries", instance: object, parent: DetectedGpu) -> DetectedGpu:
        name = readable(text(asked("nvmlDeviceGetName", instance))) or parent.name
        total, free = self._memory(asked, instance)
        uuid = readable(text(asked("nvmlDeviceGetUUID", instance)))
        own = attrs.evolve(parent, name=name, vram_mb=total, free_mb=free, uuid=uuid)
        return attrs.evolve(own, mig=True, unified=False, integrated=False)

    def _memory(self, asked: "_DeviceQueries", handle: object) -> tuple[int | None, int | None]:
        """Returns total and free memory in MiB. Some libraries support only the old or only the new structure."""
        for version in (None, "nvmlMemory_v2"):
            answer = asked("nvmlDeviceGetMemoryInfo", handle, version=version)
            total, free = whole(answer, "total"), whole(answer, "free")
            if total:
                return total // MIB, free // MIB if free is not None and free <= total else None
        return None, None

    def _numa(self, info: object) -> int | None:
        bus_id = text(field(info, "busId"))
        return numa_node(self.files, normal_address(bus_id)) if bus_id and "/" not in bus_id else None

    def ask(self, name: str, *arguments: object, version: str | None = None) -> object | None:
        """Calls the NVML function `name`. On failure returns None, and warns unless the error is in `ORDINARY`."""
        try:
            return called(self.nvml, name, *arguments, version=version)
        except NvmlFault as fault:
            if fault.code not in ORDINARY:
                self.files.findings.warn(f"NVML {name}", fault)
        except NvmlDecodeError as garbled:
            self.files.findings.warn(f"NVML {name}", garbled)
        return None


@attrs.frozen
class DeviceFacts:
    """One physical device: its usable GPUs or MIG instances, and the values for the summary."""

    gpus: list[DetectedGpu]
    instances: list[object]
    divided: bool | None
    ecc: bool | None
    brand: str | None


class _DeviceQueries:
    """Queries one device, remembers the errors, and raises _Unusable on a fatal one."""

    def __init__(self, session: NvmlSession) -> None:
        self._session = session
        self._codes: list[tuple[str, int]] = []
        self.answers = 0

    @property
    def codes(self) -> set[int]:
        return {code for _, code in self._codes}

    def codes_of(self, name: str) -> set[int]:
        return {code for asked, code in self._codes if asked == name}

    def __call__(self, name: str, *arguments: object, version: str | None = None) -> object | None:
        try:
            answer = called(self._session.nvml, name, *arguments, version=version)
        except NvmlFault as fault:
            if fault.code in FATAL:
                raise _Unusable(fault) from fault
            self._codes.append((name, fault.code))
            # Ordinary cases: a parent of MIG instances hides its memory from a container, or a position has no
            # instance.
            if fault.code not in ORDINARY and name != "nvmlDeviceGetMigDeviceHandleByIndex":
                self._session.files.findings.warn(f"NVML {name}", fault)
            return None
        except NvmlDecodeError as garbled:
            self.answers += 1
            self._session.files.findings.warn(f"NVML {name}", garbled)
            return None
        self.answers += 1
        return answer


def text(value: object) -> str | None:
    """Returns text from NVML. Old modules return bytes, new ones str; None if it is not UTF-8."""
    if isinstance(value, bytes):
        try:
            return value.rstrip(b"\0").decode("utf-8")
        except UnicodeDecodeError:
            return None
    return value if isinstance(value, str) else None


def field(answer: object, name: str) -> object:
    """Returns a field of an NVML structure or mapping."""
    if isinstance(answer, Mapping):
        return cast("Mapping[str, object]", answer).get(name)
    return getattr(answer, name, None)


def whole(answer: object, name: str) -> int | None:
    value = field(answer, name)
    return value if type(value) is int and 0 <= value < 2**63 else None


def numbers(answer: object) -> list[int] | None:
    """Returns a sequence of whole numbers, such as (current, pending), as a list; None for anything else."""
    if not isinstance(answer, (list, tuple)) or not answer:
        return None
    values = cast("Sequence[object]", answer)
    return [value for value in values if isinstance(value, int)] if all(type(v) is int for v in values) else None


def _compute(pair: list[int] | None) -> int | None:
    if pair is None or len(pair) != 2 or not 0 < pair[0] < 100 or not 0 <= pair[1] < 100:
        return None
    return pair[0] * 100 + pair[1]
