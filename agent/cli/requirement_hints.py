"""Hints on a requirement about GPUs. They are only for a command's standard error, never for Python."""

from __future__ import annotations

import re

from .output import TableRow


def job_hints(request: TableRow) -> list[str]:
    has_no_gpu = {"gpus", "gpu_memory"}.isdisjoint(request) and {"model", "command"}.isdisjoint(request.get("task", ()))
    return requirement_hints(request.get("requirement"), has_no_gpu=has_no_gpu)


def requirement_hints(text: str | None, *, has_no_gpu: bool = False) -> list[str]:
    if not text or not re.search("gpu|cuda" if has_no_gpu else "cuda|compute", text):
        return []
    from ..jobs.cards import hints_on  # slow to import

    return hints_on(text, has_no_gpu=has_no_gpu)
