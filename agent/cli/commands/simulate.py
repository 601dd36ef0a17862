"""`shoal simulate`: simulates a cluster in virtual time: start-up, a quiet period, crashes and their detection."""

from __future__ import annotations

import argparse
import sys
import time

from ....capabilities.values.phrases import counted
from ...config.profiles import PROFILES, settings_of
from ...errors import ShoalError, UsageError
from .. import output
from ..command import command
from ..parser import between, option, positive

_count = between(0, 1_000_000)


def _share(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 <= value < 1:
        raise argparse.ArgumentTypeError(f"expected a fraction of at least 0 and below 1, such as 0.05, got {text!r}")
    return value


@command(
    option("--nodes N", "number of nodes [default: 64]", type=positive, default=64),
    option("--loss SHARE", "fraction of packets that are lost, such as 0.05 [default: 0]", type=_share, default=0.0),
    option("--crash N", "number of nodes that crash at once [default: 1; 0 with --nodes 1]", type=_count),
    option("--profile", "timings of gossip [default: lan]", choices=PROFILES, default="lan"),
    option("--seed N", "random seed; the same seed gives the same run [default: a new seed]", type=_count),
    asks_agent=False,
)
def simulate(options: argparse.Namespace) -> int:
    """Runs the simulation and prints its report. Returns 1 if a crash was missed or a living node was declared dead."""
    from ....gossip.simulator import trial

    crashes: int = min(1, options.nodes - 1) if options.crash is None else options.crash
    if crashes >= options.nodes:
        raise UsageError(f"--crash: at most {options.nodes - 1} of {options.nodes} nodes can crash, got {crashes}")
    seed = time.time_ns() % 1_000_000 if options.seed is None else options.seed
    print(f"{counted(options.nodes, 'node')}, seed {seed} ...", file=sys.stderr)
    settings = settings_of(options.profile)
    plan = trial.Trial(nodes=options.nodes, settings=settings, loss=options.loss, crashes=crashes, seed=seed)
    report = trial.run(plan, _Progress())
    if sys.stderr.isatty():
        print(file=sys.stderr)
    inputs = {"nodes": options.nodes, "profile": options.profile, "loss": options.loss, "seed": seed}
    summary = {**inputs, **trial.summary(report)}
    if options.output == "json":
        output.write_json({**summary, "curves": trial.curves(report)})
    else:
        output.write_pairs(summary.items())
        if plot := trial.plot(report):
            output.write("\n".join(["", *plot]))
    return ShoalError.exit_code if report.unnoticed or report.false_failures else 0


class _Progress:
    """Shows the progress: on a terminal in one line, otherwise one line for each phase."""

    def __init__(self) -> None:
        self._phase = ""

    def __call__(self, phase: str, seconds: float) -> None:
        if sys.stderr.isatty():
            print(f"\r{phase}: {seconds:.0f} virtual seconds   ", end="", file=sys.stderr, flush=True)
        elif phase != self._phase:
            print(f"{phase} at {seconds:.0f} virtual seconds", file=sys.stderr, flush=True)
        self._phase = phase
