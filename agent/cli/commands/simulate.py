"""The command `shoal simulate`, which runs the gossip protocol on a simulated cluster in virtual time.

The simulation covers the start of the cluster, a quiet period, and then crashes and their detection.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import time

from ....capabilities.support.phrases import pluralise
from ...config.profiles import PROFILES, settings_of
from ...errors import ShoalError, UsageError
from .. import output
from ..command import command
from ..parser import make_int_range_parser, option

# Maximum number of simulated nodes. Each node keeps a table of all other nodes, so memory use grows quadratically.
MAX_NODES = 10_000

_parse_count = make_int_range_parser(0, 1_000_000)


def _parse_fraction(text: str) -> float:
    """Parses a fraction that is at least 0 and below 1, written as `0.05`, `0,05` or `5%`."""
    try:
        number = text.strip().replace(",", ".")
        value = float(number[:-1]) / 100 if number.endswith("%") else float(number)
    except ValueError:
        value = -1.0
    if not 0 <= value < 1:
        raise argparse.ArgumentTypeError(
            f"expected a fraction of at least 0 and below 1, such as 0.05 or 5%, got {text!r}"
        )
    return value


@command(
    option(
        "--nodes N",
        f"number of nodes, at most {MAX_NODES} [default: 64]",
        type=make_int_range_parser(1, MAX_NODES),
        default=64,
    ),
    option(
        "--loss SHARE",
        "fraction of packets that are lost, such as 0.05 [default: 0]",
        type=_parse_fraction,
        default=0.0,
    ),
    option("--crash N", "number of nodes that crash at once [default: 1; 0 with --nodes 1]", type=_parse_count),
    option("--profile", "timings of gossip [default: lan]", choices=PROFILES, default="lan"),
    option("--seed N", "random seed; the same seed gives the same run [default: a new seed]", type=_parse_count),
    asks_agent=False,
)
def simulate(options: argparse.Namespace) -> int:
    """Simulates gossip in a cluster with packet loss and crashes, and prints a report.

    Exits with 1 if a crash went undetected, or if a running node was declared dead.
    """
    from ....gossip.simulator import trial

    crashes: int = min(1, options.nodes - 1) if options.crash is None else options.crash
    if crashes >= options.nodes:
        raise UsageError(f"--crash: at most {options.nodes - 1} of {options.nodes} nodes can crash, got {crashes}")
    seed = time.time_ns() % 1_000_000 if options.seed is None else options.seed
    print(f"{pluralise(options.nodes, 'node')}, seed {seed} ...", file=sys.stderr)
    settings = settings_of(options.profile)
    plan = trial.TrialParameters(nodes=options.nodes, settings=settings, loss=options.loss, crashes=crashes, seed=seed)

    report = None
    # Report a MemoryError only after leaving this block, when the simulation's memory has been freed.
    with contextlib.suppress(MemoryError):
        report = trial.run_trial(plan, _SimulationProgressPrinter())
    if report is None:
        raise ShoalError(f"there is not enough memory to simulate {options.nodes} nodes", hint="use fewer --nodes")
    if sys.stderr.isatty():
        # End the progress line, which has no newline on a terminal.
        print(file=sys.stderr)

    inputs = {"nodes": options.nodes, "profile": options.profile, "loss": options.loss, "seed": seed}
    summary = {**inputs, **trial.summarize_report(report)}
    if options.output == "json":
        output.write_json({**summary, "curves": trial.dissemination_curves(report)})
    else:
        output.write_key_value_lines(summary.items())
        if plot := trial.plot_curves(report):
            output.write_lines("\n".join(["", *plot]))
    return ShoalError.exit_code if report.unnoticed or report.false_failures else 0


class _SimulationProgressPrinter:
    """A callback that prints the simulation's progress to stderr.

    On a terminal, the callback keeps overwriting one line. Otherwise it prints one line for each phase of the
    simulation.
    """

    def __init__(self) -> None:
        self._phase = ""

    def __call__(self, phase: str, seconds: float) -> None:
        if sys.stderr.isatty():
            print(f"\r{phase}: {seconds:.0f} virtual seconds   ", end="", file=sys.stderr, flush=True)
        elif phase != self._phase:
            print(f"{phase} at {seconds:.0f} virtual seconds", file=sys.stderr, flush=True)
        self._phase = phase
