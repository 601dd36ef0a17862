"""A fake NVIDIA driver, which lets real agents detect simulated GPUs.

Start an agent with the variables in `FakeDriver.environment`, and change the GPUs with `FakeDriver.set`. The agent runs
the real nvidia-ml-py on a library that is built from `fake_nvidia.c`, so this module needs a C compiler.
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
    """Returns a fixed GPU UUID in NVIDIA's format, which is different for each `number`."""
    return f"GPU-{number:08x}-0a1b-2c3d-4e5f-60718293a4b5"


def gpu(uuid, mb=81920, used=0, name="NVIDIA A100-SXM4-80GB", **more):
    """Returns the description of one simulated GPU, for `FakeDriver`. `mb` and `used` are its total and used MiB.

    `uuid` is a string, or an integer from which a UUID in NVIDIA's format is made. The optional keywords are:

    - `error`: the NVML error code that every call on this GPU returns
    - `reserved`: the MiB that the driver reserves
    - `mig`: a list of MIG slices, each described as a GPU; `instance` is a slice's GPU instance id
    - `processes`, `drawing`: the compute and the graphics processes, as lists of [pid, MiB]; -1 MiB means unknown
    - `loads`: the utilisation that each process causes, as a list of [pid, percent]
    - `bus`, `switch`: the numbers of the GPU's PCI bus and PCIe switch
    - `links`: the index of the GPU at the other end of each NVLink
    - `context_error`: CUDA's error code for creating a context; -1 crashes the process
    - `fabric`: the fabric state, which also makes this a Hopper GPU
    - `display`: 1 if the GPU drives a display
    - `utilisation`, `mode` (the compute mode), `brand`, `nvswitch`, `fabric_status`, `recovery`, `remap_pending`,
      `remap_failed`, `ecc_errors`, `retiring`: further values that NVML reports
    """
    return {"uuid": uuid_of(uuid) if isinstance(uuid, int) else uuid, "mb": mb, "used": used, "name": name, **more}


@functools.cache
def _compile_library(version):
    """Compiles `fake_nvidia.c` as this driver version, and returns the bytes of the shared library."""
    if shutil.which("cc") is None:
        pytest.skip("needs cc")
    with tempfile.TemporaryDirectory() as directory:
        built, source = Path(directory) / "library", Path(__file__).with_suffix(".c")
        flags = ["-shared", "-fPIC", "-Wl,-soname,libnvidia-ml.so.1", f"-DVERSION={version}"]
        subprocess.run(["cc", *flags, "-o", built, source], check=True)
        return built.read_bytes()


def _format_properties(owner, facts):
    """Converts a fake device's properties (`facts`) to the text lines that the fake driver's C library reads.

    For example, the line "2.mb 81920" says that device 2 has 81920 MiB. `owner` is the device's number: 0 is the driver
    itself, and 1, 2, ... are the GPUs. The MIG slices of GPU 2 are 200, 201, ...
    """
    for key, value in facts.items():
        if key == "mig":
            yield f"{owner}.mig 1"
            yield f"{owner}.slices {len(value)}"
            for index, part in enumerate(value):
                yield from _format_properties(100 * owner + index, part)
        elif key == "links":
            # Each NVLink gets a line with the device number of the GPU at its other end.
            yield from (f"{owner}.link{index} {card + 1}" for index, card in enumerate(value))
        elif key in ("processes", "drawing", "loads"):
            yield f"{owner}.{key} {' '.join(f'{pid} {size}' for pid, size in value)}"
        elif value is not None:
            yield f"{owner}.{key} {value}"


def _pci_properties(bus, all_buses):
    """Returns the PCI properties of the fake GPU on `bus`. `all_buses` has the bus numbers of all GPUs."""
    return {
        # NVML reports a PCI address with eight digits for the domain.
        "address": f"0000FFF0:{bus:02X}:00.0",
        # CUDA reports a PCI address with four digits for the domain.
        "bus_id": f"FFF0:{bus:02X}:00.0",
        # This is the GPU's index when CUDA sorts the GPUs by PCI bus.
        "place": sorted(all_buses).index(bus),
    }


class FakeDriver:
    """Stands in for the NVIDIA driver, so that a real agent can be tested with GPUs that the test describes.

    The fake library and its state file are created in the new `directory`. The other arguments are those of `set`.
    """

    def __init__(self, directory, *gpus, **driver):
        self._directory = Path(directory)
        self._directory.mkdir(parents=True)
        self.install(VERSION)
        for name in ("libcuda.so.1", "libamdhip64.so"):
            (self._directory / name).symlink_to("libnvidia-ml.so.1")
        self.set(*gpus, **driver)

    @property
    def environment(self):
        """The environment variables that make a process load this driver."""
        return {"LD_LIBRARY_PATH": str(self._directory), "FAKE_NVIDIA": str(self._directory / "machine")}

    def install(self, version):
        """Installs this version of the NVML library as an upgrade does: writes a new file, and moves the symlink."""
        (self._directory / f"libnvidia-ml.so.{version}").write_bytes(_compile_library(version))
        (self._directory / "link").symlink_to(f"libnvidia-ml.so.{version}")
        (self._directory / "link").replace(self._directory / "libnvidia-ml.so.1")

    def set(self, *gpus, kernel=VERSION, **driver):
        """Sets the GPUs that the driver reports from now on. `kernel` is the version of the driver's kernel module.

        Further keywords change the driver's behaviour:

        - `error`: the error code with which NVML's initialisation fails
        - the name of an NVML function: the error code that this function returns, or `HANGS`
        - `open_ms`: the milliseconds that it takes to open the first NVML session
        - `is_old`: enables the older version (v2) of the function that lists compute processes
        """
        lines = [*_format_properties(0, {"count": len(gpus), "kernel": kernel, **driver})]
        # GPUs without an explicit PCI bus number get consecutive numbers.
        buses = [properties.get("bus", 0xE0 + index) for index, properties in enumerate(gpus)]
        for gpu_number, (properties, bus) in enumerate(zip(gpus, buses, strict=True), start=1):
            lines += _format_properties(gpu_number, {**properties, **_pci_properties(bus, buses)})
        self._replace_state_file(lines)

    def _replace_state_file(self, lines):
        """Atomically replaces the file from which the fake driver's C library reads what to report."""
        new = self._directory / "new"
        new.write_text("\n".join(["", *lines, ""]))
        new.replace(self._directory / "machine")
