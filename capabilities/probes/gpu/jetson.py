"""Detects the integrated GPU of older NVIDIA systems on chip, which have no NVML, by device tree and driver."""

import re

from ..access.findings import DetectedGpu
from ..access.reader import ProbeFiles
from ..host.memory import machine_memory_mb

# Chip in the device tree's `compatible` -> name and compute capability of its GPU.
CHIPS = {
    "tegra124": ("Tegra K1", 302),
    "tegra210": ("Tegra X1", 503),
    "tegra186": ("Tegra X2", 602),
    "tegra194": ("Xavier", 702),
    "tegra234": ("Orin", 807),
    "tegra264": ("Thor", 1100),
}
TREES = ("/proc/device-tree", "/sys/firmware/devicetree/base")
# Word in the name of the board -> chip. Used if `compatible` cannot be read.
BOARDS = (
    ("Thor", "tegra264"), ("Orin", "tegra234"), ("Xavier", "tegra194"), ("TX2", "tegra186"), ("TX1", "tegra210"),
    ("Nano", "tegra210"), ("TK1", "tegra124"),
)  # fmt: skip
# A file that NVIDIA's system for these boards always has.
RELEASE = "/etc/nv_tegra_release"
# The nouveau driver cannot compute on these chips; nvgpu can. Without nouveau, nvgpu is assumed.
FREE_DRIVER = "/sys/module/nouveau"


def gpu(files: ProbeFiles) -> DetectedGpu | None:
    """Returns the integrated GPU of a Jetson; None on other machines."""
    chip, source = _chip(files)
    if source is None or files.exists(FREE_DRIVER):
        return None
    name, compute = CHIPS.get(chip or "", (None, None))
    return DetectedGpu(
        vendor="nvidia",
        name=f"NVIDIA {name}" if name is not None else None,
        compute=compute,
        unified=True,
        integrated=True,
        shared_mb=machine_memory_mb(files),
        source=source,
    )


def _chip(files: ProbeFiles) -> tuple[str | None, str | None]:
    """Returns the Tegra chip's name and the file that identified it. The name is None for an unidentified chip."""
    for tree in TREES:
        match = re.search(r"nvidia,(tegra[0-9]{3})", files.text(f"{tree}/compatible") or "")
        if match is not None and match[1] in CHIPS:
            return match[1], f"{tree}/compatible"
        model = files.text(f"{tree}/model") or ""
        if "Jetson" in model:
            return next((chip for word, chip in BOARDS if word in model), None), f"{tree}/model"
    return None, RELEASE if files.exists(RELEASE) else None
