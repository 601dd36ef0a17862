"""A program that asks CUDA or HIP which devices it sees, and prints the answer as JSON: `gpu_runtime.py VENDOR`.

`gpu_trial` runs it in the environment of a claim. It is a process of its own, because a runtime reads its variables
only once, and may crash or hang. It imports nothing of shoal.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import sys
import uuid
from typing import Any

_HIP = ("libamdhip64.so", "libamdhip64.so.7", "libamdhip64.so.6", "libamdhip64.so.5", "/opt/rocm/lib/libamdhip64.so")
_TEXT_BYTES = 256


class _CallFailed(Exception):
    pass


class _GpuLibrary:
    """CUDA's driver API or HIP, which names most functions alike."""

    def __init__(self, library: ctypes.CDLL, prefix: str) -> None:
        self._library, self.prefix = library, prefix

    def call(self, name: str, *arguments: object) -> None:
        # Only the second version of cuDeviceGetUuid tells MIG instances apart.
        names = (f"{self.prefix}{name}_v2", f"{self.prefix}{name}")
        function = next(filter(None, (getattr(self._library, each, None) for each in names)), None)
        if function is None:
            raise _CallFailed(f"the library has no {names[1]}")
        if code := function(*arguments):
            raise _CallFailed(f"{names[1]} failed with error {code}{self._error_name(code)}")

    def _error_name(self, code: int) -> str:
        name = ctypes.c_char_p()
        function = getattr(self._library, "cuGetErrorName" if self.prefix == "cu" else "hipDrvGetErrorName", None)
        if function is None or function(code, ctypes.byref(name)) or not name.value:
            return ""
        return f" ({name.value.decode(errors='replace')})"

    def number(self, name: str, *arguments: object) -> int:
        answer = ctypes.c_int()
        self.call(name, ctypes.byref(answer), *arguments)
        return answer.value

    def text(self, name: str, device: int) -> str:
        answer = ctypes.create_string_buffer(_TEXT_BYTES)
        self.call(name, answer, _TEXT_BYTES, device)
        return answer.value.decode(errors="replace")

    def uuid(self, device: int) -> str | None:
        answer = ctypes.create_string_buffer(16)
        with contextlib.suppress(_CallFailed):
            self.call("DeviceGetUuid", answer, device)
            # HIP gives the 16 hexadecimal digits as text.
            return str(uuid.UUID(bytes=answer.raw)) if self.prefix == "cu" else answer.value.decode(errors="replace")
        return None


def _devices(runtime: _GpuLibrary) -> list[dict[str, str | None]]:
    runtime.call("Init", 0)
    count = runtime.number("DeviceGetCount" if runtime.prefix == "cu" else "GetDeviceCount")
    devices = [runtime.number("DeviceGet", ordinal) for ordinal in range(count)]
    if count == 1:  # a card can be listed and yet admit no process. With more, the others may be somebody's.
        runtime.call("DevicePrimaryCtxRetain", ctypes.byref(ctypes.c_void_p()), devices[0])
    return [
        {"uuid": runtime.uuid(device), "address": runtime.text("DeviceGetPCIBusId", device).lower()}
        for device in devices
    ]


def ask(vendor: str) -> dict[str, Any]:
    """Returns the `devices`, or an `error`, or the name of the library that is `missing`."""
    prefix, names = ("hip", _HIP) if vendor == "amd" else ("cu", ("libcuda.so.1",))
    for name in names:
        try:
            return {"devices": _devices(_GpuLibrary(ctypes.CDLL(name), prefix))}
        except OSError:
            continue
        except _CallFailed as failure:
            return {"error": str(failure)}
    return {"missing": names[0]}


def _main() -> None:
    # What a runtime prints stays in C's buffer until the exit, and would then follow the answer.
    with os.fdopen(os.dup(1), "w") as answer:
        os.dup2(2, 1)
        json.dump(ask(sys.argv[1]), answer)


if __name__ == "__main__":
    _main()
