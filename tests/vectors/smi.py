"""Parses the output of `nvidia-smi --query-gpu=... --format=csv`, which some recorded test cases contain.

Only tests use this parser. shoal's hardware detection never runs that query.
"""

import csv
import re
from collections.abc import Sequence

import attrs
from shoal.capabilities.probes.access.findings import DetectedGpu, Findings, valid_name_or_none
from shoal.capabilities.probes.gpu.summary import summarise_gpus

# Matches what nvidia-smi prints for an unknown value, such as `[N/A]`, `[Not Supported]` or `[Unknown Error]`.
_PLACEHOLDER = re.compile(r"\[.*\]|N/A", re.IGNORECASE)
_AMOUNT = re.compile(r"([0-9]{1,9})(?:\s*MiB)?")
# The maximum number of CSV lines to parse. Each line describes one GPU, and no machine has more GPUs than this.
LINES = 256

SOURCE = "nvidia-smi"


def import_query(text: str, columns: Sequence[str] = ("name", "memory.total")) -> Findings:
    """Parses the CSV output of nvidia-smi into detected GPUs. The header line and the units are optional.

    `columns` names the fields that were queried. A placeholder such as `[N/A]` leaves its field unknown.
    """
    findings = Findings("nvidia-smi")
    names = [column.strip() for column in columns]
    for cells in csv.reader(text.splitlines()[:LINES], skipinitialspace=True):
        row = dict(zip(names, (cell.strip() for cell in cells), strict=False))
        if not any(row.values()) or _is_header(row):
            continue
        if len(cells) < len(names):
            findings.warn(SOURCE, f"a line of {len(cells)} fields where {len(names)} were asked for")
            continue
        findings.gpus.append(_parse_gpu_row(row))
    summarise_gpus(findings, findings.gpus)
    return findings


def _is_header(row: dict[str, str]) -> bool:
    return all(cell.partition(" [")[0] == name for name, cell in row.items())


def _parse_gpu_row(row: dict[str, str]) -> DetectedGpu:
    gpu = DetectedGpu(
        vendor="nvidia", name=valid_name_or_none(_none_if_placeholder(row.get("name", ""))), source=SOURCE
    )
    capability = re.fullmatch(r"([0-9]{1,2})\.([0-9]{1,2})", row.get("compute_cap", ""))
    return attrs.evolve(
        gpu,
        vram_mb=_parse_mebibytes(row.get("memory.total", "")),
        free_mb=_parse_mebibytes(row.get("memory.free", "")),
        compute=int(capability[1]) * 100 + int(capability[2]) if capability is not None else None,
    )


def _none_if_placeholder(cell: str) -> str | None:
    return None if _PLACEHOLDER.fullmatch(cell) else cell


def _parse_mebibytes(cell: str) -> int | None:
    match = _AMOUNT.fullmatch(cell)
    return int(match[1]) or None if match is not None else None
