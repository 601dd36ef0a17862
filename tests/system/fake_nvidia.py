"""A fake NVIDIA driver for real agents. Start an agent with `FakeDriver.environment`, and change its GPUs with `set`.

The agent runs the real nvidia-ml-py on a library that is built from `fake_nvidia.c`, so this needs a C compiler.
"""

import functools
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

INVALID, NOT_SUPPORTED, NOT_LOADED, NO_FUNCTION, LOST, NEEDS_RESET, MISMATCH, HANGS = 2, 3, 9, 13, 15, 16, 18, -1
PROHIBITED, EXCLUSIVE = 2, 3
VERSION = 570


def uuid_of(number):
    return f"GPU-{number:08x}-0a1b-2c3d-4e5f-60718293a4b5"


def gpu(uuid, mb=81920, used=0, name="NVIDIA A100-SXM4-80GB", **more):
    """Describes a GPU, with amounts in MiB. A number in place of the uuid gets one of the real form.

    `more`: `error` (the code of every call), `reserved`, `mig` (a list of GPUs), `instance` (the GPU instance of a
    slice), `utilisation`, `processes` and `drawing` (lists of [pid, MiB]; -1 MiB is unknown), `bus`, `mode`,
    `recovery`, `remap_pending`, `remap_failed`, `ecc_errors`, `retiring`, `links` (the card at the end of each NVLink),
    `nvswitch`, `switch` (the number of its PCIe switch), `context_error` (CUDA's code; -1 is a crash), `fabric` (the
    state of a Hopper card), `fabric_status`, `brand` and `display` (1 if it drives one).
    """
    return {"uuid": uuid_of(uuid) if isinstance(uuid, int) else uuid, "mb": mb, "used": used, "name": name, **more}


@functools.cache
def _library(version):
    if shutil.which("cc") is None:
        pytest.skip("needs cc")
    with tempfile.TemporaryDirectory() as directory:
        built, source = Path(directory) / "library", Path(__file__).with_suffix(".c")
        flags = ["-shared", "-fPIC", "-Wl,-soname,libnvidia-ml.so.1", f"-DVERSION={version}"]
        subprocess.run(["cc", *flags, "-o", built, source], check=True)
        return built.read_bytes()


def _lines(owner, facts):
    for key, value in facts.items():
        if key == "mig":
            yield f"{owner}.mig 1"
            yield f"{owner}.slices {len(value)}"
            for at, part in enumerate(value):
                yield from _lines(100 * owner + at, part)
        elif key == "links":
            yield from (f"{owner}.link{at} {card + 1}" for at, card in enumerate(value))
        elif key in ("processes", "drawing"):
            yield f"{owner}.{key} {' '.join(f'{pid} {size}' for pid, size in value)}"
        elif value is not None:
            yield f"{owner}.{key} {value}"


class FakeDriver:
    """The driver of one machine. It keeps its files in `directory`, which it creates."""

    def __init__(self, directory, *gpus, **driver):
        self._directory = Path(directory)
        self._directory.mkdir(parents=True)
        self.install(VERSION)
        for name in ("libcuda.so.1", "libamdhip64.so"):
            (self._directory / name).symlink_to("libnvidia-ml.so.1")
        self.set(*gpus, **driver)

    @property
    def environment(self):
        return {"LD_LIBRARY_PATH": str(self._directory), "FAKE_NVIDIA": str(self._directory / "machine")}

    def install(self, version):
        """Installs the library of this version as a package does: a new file, and a new link to it."""
        (self._directory / f"libnvidia-ml.so.{version}").write_bytes(_library(version))
        (self._directory / "link").symlink_to(f"libnvidia-ml.so.{version}")
        (self._directory / "link").replace(self._directory / "libnvidia-ml.so.1")

    def set(self, *gpus, kernel=VERSION, **driver):
        """Sets what the driver reports from now on. `kernel`: the version of its module.

        `driver`: `error`, with which the library refuses to start; by a function's name, its error or `HANGS`;
        `open_ms`, which the first session takes to open; `is_old`, for the earlier list of processes.
        """
        lines = [*_lines(0, {"count": len(gpus), "kernel": kernel, **driver})]
        buses = [facts.get("bus", 0xE0 + at) for at, facts in enumerate(gpus)]
        for at, (facts, bus) in enumerate(zip(gpus, buses, strict=True)):
            place = {"address": f"0000FFF0:{bus:02X}:00.0", "bus_id": f"FFF0:{bus:02X}:00.0"}
            lines += _lines(at + 1, {**facts, **place, "place": sorted(buses).index(bus)})
        new = self._directory / "new"
        new.write_text("\n".join(["", *lines, ""]))
        new.replace(self._directory / "machine")
