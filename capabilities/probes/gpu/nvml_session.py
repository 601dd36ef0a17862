"""A session with NVML, which queries every attribute of every device separately.

Unusable devices are not counted: a GPU that is lost (error 15), needs a reset (16), or belongs to another user (4), and
the parent of MIG instances.

`nvidia` opens and closes the session, and imports this module only if the machine has NVML or an NVIDIA card.
"""

import re
from collections.abc import Mapping, Sequence
from typing import cast

import attrs

from ..access import nvml
from ..access.findings import DetectedGpu, readable
from ..access.nvml import NvmlDecodeError, NvmlFault, nvml_call
from ..access.probe import ProbeRun
from ..access.reader import MIB
from ..host.memory import machine_memory_mb
from ..host.system import architecture
from .pci import normal_address, numa_node

# Limits of GPUs per machine and of MIG instances per GPU. A larger count from NVML is treated as invalid.
MAX_GPUS = 256
MAX_INSTANCES = 16
# MIG instances to try when the driver does not report their maximum; all generations so far have at most seven.
USUAL_INSTANCES = 7

# Errors after which a device is unusable.
FATAL = frozenset({nvml.GPU_IS_LOST, nvml.RESET_REQUIRED})
# Errors that cause no warning: they are normal for devices without a feature, old drivers, and containers.
ORDINARY = frozenset({nvml.NOT_SUPPORTED, nvml.FUNCTION_NOT_FOUND})

# Compute capabilities that only systems on chip have, where CPU and GPU share one memory.
INTEGRATED_COMPUTE = frozenset({302, 503, 602, 702, 807, 1001, 1100, 1201})
_INTEGRATED_NAME = re.compile(r"\b(gb1[0-9]|orin|thor|xavier|tegra|jetson|nvgpu|n1x?)\b", re.IGNORECASE)

# nvmlBrandType_t. Unknown numbers are brands of a newer driver.
BRANDS = {
    1: "quadro", 2: "tesla", 3: "nvs", 4: "grid", 5: "geforce", 6: "titan", 7: "vapps", 8: "vpc", 9: "vcs", 10: "vws",
    11: "cloud-gaming", 12: "quadro-rtx", 13: "rtx", 14: "nvidia", 15: "geforce-rtx", 16: "titan-rtx",
}  # fmt: skip


def survey(probe: ProbeRun) -> int | None:
    """Detects driver and devices in an open session. Returns the number of devices; None if NVML does not report it."""
    count = _count(probe)
    if count is None:
        return None
    probe.label("nvidia_driver", readable(_text(ask(probe, "nvmlSystemGetDriverVersion"))), "NVML")
    probe.label("cuda", _cuda(probe), "NVML")
    if count > 0:
        devices = [_PhysicalGpu(probe, index) for index in range(count)]
        for device in devices:
            device.query()
        _summarise(probe, devices)
        _visible(probe, devices)
    return count


def ask(probe: ProbeRun, name: str, *arguments: object) -> object | None:
    """Calls the NVML function `name`. On failure returns None, and warns unless the error is in `ORDINARY`."""
    try:
        return nvml_call(probe.facades.nvml, name, *arguments)
    except NvmlFault as fault:
        if fault.code not in ORDINARY:
            probe.warn(f"NVML {name}", fault)
        return None


def report_fault(probe: ProbeRun, subject: str, fault: NvmlFault) -> None:
    """Sets `gpu_error`, and adds a warning."""
    probe.label("gpu_error", f"nvml:{fault.code}", "NVML")
    probe.warn(f"NVML {subject}", fault)


def _count(probe: ProbeRun) -> int | None:
    """Returns the number of devices; None, with a warning, when the driver does not report it."""
    try:
        count = nvml_call(probe.facades.nvml, "nvmlDeviceGetCount")
    except NvmlDecodeError as error:
        count = str(error)
    except NvmlFault as fault:
        report_fault(probe, "nvmlDeviceGetCount", fault)
        return None
    if type(count) is not int or not 0 <= count <= MAX_GPUS:
        probe.warn("NVML nvmlDeviceGetCount", f"expected 0 to {MAX_GPUS} GPUs, got {count!r}"[:80])
        return None
    return count


def _cuda(probe: ProbeRun) -> int | None:
    version = ask(probe, "nvmlSystemGetCudaDriverVersion_v2") or ask(probe, "nvmlSystemGetCudaDriverVersion")
    if type(version) is not int or not 1000 <= version < 1_000_000:
        return None
    return version // 1000 * 100 + version % 1000 // 10


class _PhysicalGpu:
    """One physical device. `query` fills in its facts; they stay unknown if the device is unusable."""

    def __init__(self, probe: ProbeRun, index: int) -> None:
        self._probe = probe
        self._index = index
        # Function and error code of each call so far; None for a call that NVML answered.
        self._calls: set[tuple[str, int | None]] = set()
        self.handle: object | None = None
        self.instances: list[object] = []
        self.failed = False
        self.mig: bool | None = None
        self.ecc: bool | None = None
        self.brand: str | None = None

    def query(self) -> None:
        """Adds the device, or its MIG instances, to the findings. A device of another user does not count as failed."""
        try:
            self.handle = nvml_call(self._probe.facades.nvml, "nvmlDeviceGetHandleByIndex", self._index)
            if self.handle is not None:
                self._read(self.handle)
        except NvmlFault as fault:
            self.failed = fault.code != nvml.NO_PERMISSION
            if self.failed:
                report_fault(self._probe, f"device {self._index}", fault)
            else:
                self._probe.warn(f"NVML device {self._index}", fault)

    def _read(self, handle: object) -> None:
        """Reads all facts. Raises NvmlFault if an answer says that the device is lost, or if nothing is answered."""
        name = self._ask_text("nvmlDeviceGetName", handle)
        mig = _is_enabled(self._ask("nvmlDeviceGetMigMode", handle))
        compute = _compute(self._ask("nvmlDeviceGetCudaComputeCapability", handle))
        bus_id = _text(_field(self._ask("nvmlDeviceGetPciInfo", handle), "busId"))
        ecc = _is_enabled(self._ask("nvmlDeviceGetEccMode", handle))
        brand = self._ask("nvmlDeviceGetBrand", handle)
        memory = self._memory(handle)
        codes = {code for _, code in self._calls}
        if nvml.UNKNOWN in codes and None not in codes:
            raise NvmlFault(nvml.UNKNOWN)
        numa = numa_node(self._probe, normal_address(bus_id)) if bus_id and "/" not in bus_id else None
        uuid = self._ask_text("nvmlDeviceGetUUID", handle)
        gpu = DetectedGpu(vendor="nvidia", name=name, compute=compute, numa=numa, mig=mig, source="NVML", uuid=uuid)
        instances = self._instance_handles(handle) if mig else []
        usable = [self._instance(instance, gpu) for instance in instances] if mig else [self._whole(gpu, *memory)]
        self._probe.gpus += usable
        self.instances, self.mig, self.ecc = instances, mig, ecc
        self.brand = BRANDS.get(brand) if isinstance(brand, int) else None

    def _whole(self, gpu: DetectedGpu, total: int | None, free: int | None) -> DetectedGpu:
        """Returns an undivided GPU with its memory."""
        # Every discrete GPU reports its memory. On Arm, "not supported" means that the GPU shares the main memory.
        unsupported = total is None and ("nvmlDeviceGetMemoryInfo", nvml.NOT_SUPPORTED) in self._calls
        shares_memory = unsupported and architecture(self._probe.facades.uname().machine) == "arm64"
        if shares_memory or gpu.compute in INTEGRATED_COMPUTE or _INTEGRATED_NAME.search(gpu.name or ""):
            return gpu.on_chip(machine_memory_mb(self._probe))
        return gpu if total is None else gpu.on_card(total, free)

    def _instance_handles(self, handle: object) -> list[object]:
        """Returns the handles of a GPU's MIG instances. Unused positions answer "not found"."""
        limit = self._ask("nvmlDeviceGetMaxMigDeviceCount", handle)
        if type(limit) is not int or not 0 < limit <= MAX_INSTANCES:
            limit = USUAL_INSTANCES
        handles = (self._ask("nvmlDeviceGetMigDeviceHandleByIndex", handle, position) for position in range(limit))
        return [instance for instance in handles if instance is not None]

    def _instance(self, handle: object, parent: DetectedGpu) -> DetectedGpu:
        name = self._ask_text("nvmlDeviceGetName", handle) or parent.name
        gpu = parent.on_card(*self._memory(handle))
        return attrs.evolve(gpu, name=name, uuid=self._ask_text("nvmlDeviceGetUUID", handle))

    def _memory(self, handle: object) -> tuple[int | None, int | None]:
        """Returns total and free memory in MiB. Some libraries support only the old or only the new structure."""
        for version in (None, "nvmlMemory_v2"):
            answer = self._ask("nvmlDeviceGetMemoryInfo", handle, version=version)
            total, free = _field(answer, "total"), _field(answer, "free")
            if type(total) is int and 0 < total < 2**63:
                return total // MIB, free // MIB if type(free) is int and 0 <= free <= total else None
        return None, None

    def _ask_text(self, name: str, handle: object) -> str | None:
        return readable(_text(self._ask(name, handle)))

    def _ask(self, name: str, *arguments: object, version: str | None = None) -> object | None:
        """Like `ask`, but records the call, and raises a `FATAL` fault."""
        try:
            answer = nvml_call(self._probe.facades.nvml, name, *arguments, version=version)
        except NvmlDecodeError as error:
            self._probe.warn(f"NVML {name}", error)
            answer = None
        except NvmlFault as fault:
            if fault.code in FATAL:
                raise
            self._calls.add((name, fault.code))
            # A position without a MIG instance is ordinary too.
            if fault.code not in ORDINARY and name != "nvmlDeviceGetMigDeviceHandleByIndex":
                self._probe.warn(f"NVML {name}", fault)
            return None
        self._calls.add((name, None))
        return answer


def _summarise(probe: ProbeRun, devices: Sequence[_PhysicalGpu]) -> None:
    """Sets the labels that describe all physical devices together."""
    probe.label("gpu_physical_count", len(devices), "NVML")
    probe.label("gpu_failed_count", sum(device.failed for device in devices), "NVML")
    mig, ecc = {device.mig for device in devices} - {None}, {device.ecc for device in devices} - {None}
    probe.label("gpu_mig", any(mig) if mig else None, "NVML")
    probe.label("gpu_ecc", all(ecc) if ecc else None, "NVML")
    probe.label("gpu_brand", ",".join(sorted({device.brand for device in devices if device.brand})), "NVML")


def _visible(probe: ProbeRun, devices: Sequence[_PhysicalGpu]) -> None:
    """Sets `gpu_visible_count`, if CUDA_VISIBLE_DEVICES is set."""
    variable = probe.facades.environment("CUDA_VISIBLE_DEVICES")
    if variable is None:
        return
    handles = [device.handle for device in devices if device.handle is not None and "GPU-" in variable]
    instances = [handle for device in devices for handle in device.instances if "MIG-" in variable]
    count = visible_count(variable, len(devices), _uuids(probe, handles), _uuids(probe, instances))
    probe.label("gpu_visible_count", count, "env CUDA_VISIBLE_DEVICES")


def _uuids(probe: ProbeRun, handles: Sequence[object]) -> list[str | None]:
    return [_text(ask(probe, "nvmlDeviceGetUUID", handle)) for handle in handles]


def visible_count(
    variable: str, count: int, ids: Sequence[str | None] = (), instances: Sequence[str | None] = ()
) -> int:
    """Returns how many of `count` devices are visible under `variable`. `ids`: their UUIDs; None is unknown.

    CUDA reads CUDA_VISIBLE_DEVICES from the left, and stops at the first entry that names no device. If an entry names
    a device twice, all are hidden. NVML ignores the variable, because it describes the machine and not the process.

    `instances`: UUIDs of MIG instances. CUDA shows at most one MIG instance, and no other device beside it.
    """
    seen: set[int] = set()
    for entry in map(str.strip, variable.split(",")):
        if entry.startswith("MIG-"):
            exists = any(known is None or known.startswith(entry) for known in instances)
            return len(seen) or int(exists)
        device = _device_index(entry, count, ids)
        if device is None:
            break
        if device in seen:
            return 0
        seen.add(device)
    return len(seen)


def _device_index(entry: str, count: int, ids: Sequence[str | None]) -> int | None:
    """Returns the index of the device that an entry names, by index or by the beginning of its UUID."""
    if re.fullmatch(r"\+?[0-9]{1,6}", entry, re.ASCII):
        index = int(entry)
        return index if index < count else None
    if entry.startswith("GPU-"):
        named = [index for index, known in enumerate(ids) if known is not None and known.startswith(entry)]
        return named[0] if len(named) == 1 else None
    return None


def _text(value: object) -> str | None:
    """Returns text from NVML. Old modules return bytes, new ones str; None if it is not UTF-8."""
    if isinstance(value, bytes):
        try:
            return value.rstrip(b"\0").decode("utf-8")
        except UnicodeDecodeError:
            return None
    return value if isinstance(value, str) else None


def _field(answer: object, name: str) -> object:
    """Returns a field of an NVML structure or mapping."""
    if isinstance(answer, Mapping):
        return cast("Mapping[str, object]", answer).get(name)
    try:
        return getattr(answer, name, None)
    except UnicodeDecodeError:  # pynvml decodes a text field when it is read
        return None


def _numbers(answer: object) -> Sequence[int]:
    """Returns an answer that is a sequence of whole numbers; empty for anything else."""
    values = cast("Sequence[int]", answer) if isinstance(answer, (list, tuple)) else ()
    return values if all(type(value) is int for value in values) else ()


def _is_enabled(answer: object) -> bool | None:
    """Returns the current mode from an answer (current, pending)."""
    modes = _numbers(answer)
    return modes[0] == 1 if modes else None


def _compute(answer: object) -> int | None:
    """Converts a compute capability (major, minor) to major*100+minor."""
    pair = _numbers(answer)
    return pair[0] * 100 + pair[1] if len(pair) == 2 and 0 < pair[0] < 100 and 0 <= pair[1] < 100 else None
