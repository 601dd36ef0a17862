"""Runs the programs in `probes.d`, which print additional labels, once for each detection.

A hook runs without shell and input, in a new session, with a time limit, and as an unprivileged user if possible. It
prints features as in `labels.d`. A hook that fails, takes too long or prints too much adds nothing. Its children are
killed when it ends.
"""

from functools import partial

from ...values.values import CapValue
from ..access.deadline import Work, run_all
from ..access.findings import Findings, cleaned
from ..access.machine import Facades
from ..access.reader import Reader
from .label_files import FILE_BYTES, add, feature_labels, ordinary_files

# Limit in seconds. A hook should read a device or file, not the network.
HOOK_SECONDS = 5.0
# Additional seconds to kill a hook.
GRACE_SECONDS = 0.5


def run_directory(reader: Reader, facades: Facades, directory: str) -> Findings:
    """Runs all hooks in a directory in parallel, and returns their labels. Hooks later in name order override."""
    findings = Findings("probes.d")
    paths: list[str] = []
    for path, status in ordinary_files(reader, facades, directory, findings):
        if status.mode & 0o111:
            paths.append(path)
        else:
            findings.warn(path, "not run: it is not executable")
    works = {f"hook {path}": Work(partial(_run, facades, path), HOOK_SECONDS + GRACE_SECONDS) for path in paths}
    for path, outcome in zip(paths, run_all(works).values(), strict=True):
        if outcome.answer is None:
            findings.warn(path, outcome.problem)
            continue
        labels, found = outcome.answer
        findings.warnings.extend(found.warnings)
        add(findings, labels, path)
    return findings


def _run(facades: Facades, path: str) -> tuple[dict[str, CapValue], Findings]:
    """Returns the labels of one hook, and the warnings about its lines. Raises OSError when it failed."""
    found = Findings("probes.d")
    answer = facades.run((path,), seconds=HOOK_SECONDS, limit=FILE_BYTES, unprivileged=True)
    if answer.code != 0:
        error_line = cleaned(answer.errors.strip().partition("\n")[0])[:200]
        how = f"ended by signal {-answer.code}" if answer.code < 0 else f"ended with status {answer.code}"
        found.warn(path, f"{how}{': ' if error_line else ''}{error_line}; its labels are not used")
        return {}, found
    return feature_labels(answer.output, path, found, facades.wall_clock()), found
