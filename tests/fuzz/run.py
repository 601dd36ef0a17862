"""Fuzzes every parser of untrusted bytes or text, guided by code coverage. Run it by hand; it needs `atheris`.

    python tests/fuzz/run.py --seconds 60                   fuzzes each target for a minute
    python tests/fuzz/run.py --seconds 600 wire node        fuzzes two targets; `--list` names all
    python tests/fuzz/run.py --input FILE wire              replays an input that has failed

`targets.py` defines the targets. A target fails if its parser raises anything but the documented error, or if a parsed
value cannot be encoded and parsed again. It also fails if an input needs more than 10 s or 1 GiB.

Inputs that reach new code are kept in `--corpus`, which is a temporary directory by default. The exit code is 1 if any
target failed.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import targets

# The maximum length of the inputs that libFuzzer generates. Real TCP messages can be longer, but longer inputs reach no
# additional code.
INPUT_BYTES = 4096
ONE_INPUT_SECONDS = 10
MEMORY_MIB = 1024
_DONE = re.compile(r"Done (\d+) runs in (\d+)")
_COVERED = re.compile(r"cov: (\d+) ft: (\d+) corp: (\d+)")


def fuzz_in_this_process(name: str) -> None:
    """Fuzzes the named target in this process, passing the remaining command-line arguments to libFuzzer.

    This function never returns, because libFuzzer exits the process.
    """
    import atheris

    with atheris.instrument_imports(include=["shoal"]):
        target = targets.TARGETS[name]()
    atheris.Setup([sys.argv[0], *sys.argv[3:]], target.check)
    atheris.Fuzz()


def fuzz_in_subprocess(name: str, seconds: int, corpus: Path, failures_dir: Path) -> bool:
    """Fuzzes the named target in a child process, prints a summary, and returns True if no failure was found.

    Inputs that reach new code are kept under `corpus`. Inputs that cause a failure are saved in `failures_dir`.
    """
    inputs_dir = corpus / name
    inputs_dir.mkdir(parents=True, exist_ok=True)
    for number, data in enumerate(targets.TARGETS[name]().seeds()):
        (inputs_dir / f"seed-{number}").write_bytes(data)

    libfuzzer_options = [
        f"-max_total_time={seconds}",
        f"-max_len={INPUT_BYTES}",
        f"-timeout={ONE_INPUT_SECONDS}",
        f"-rss_limit_mb={MEMORY_MIB}",
        f"-artifact_prefix={failures_dir}/{name}-",
    ]
    command = [sys.executable, __file__, "--one", name, *libfuzzer_options, str(inputs_dir)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)

    # libFuzzer prints its statistics to stderr, and the last report has the final numbers.
    run_reports = _DONE.findall(result.stderr)
    coverage_reports = _COVERED.findall(result.stderr)
    if result.returncode == 0 and run_reports and coverage_reports:
        run_count, elapsed_seconds = run_reports[-1]
        edge_count, _, corpus_size = coverage_reports[-1]
        print(f"{name}: {run_count} runs in {elapsed_seconds} s, {edge_count} edges, {corpus_size} inputs kept")
        return True
    print(f"{name}: FAILED with {result.returncode}\n{result.stdout[-2000:]}{result.stderr[-3000:]}")
    for file in sorted(failures_dir.glob(f"{name}-*")):
        print(f"again: python tests/fuzz/run.py --input {file} {name}")
    return False


def main() -> int:
    """Lists the fuzz targets, replays one input, or fuzzes, as the command line asks. Returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=60, help="for each target")
    parser.add_argument("--corpus", type=Path, help="a directory for the inputs, kept from run to run")
    parser.add_argument("--input", type=Path, help="check this one input, without atheris")
    parser.add_argument("--list", action="store_true", help="name the targets")
    parser.add_argument("targets", nargs="*", metavar="TARGET", help="default: all")
    options = parser.parse_args()
    chosen = options.targets or list(targets.TARGETS)
    if unknown := set(chosen) - set(targets.TARGETS):
        parser.error(f"no target {', '.join(sorted(unknown))}; there are {', '.join(targets.TARGETS)}")
    if options.list:
        for name, make in targets.TARGETS.items():
            print(f"{name:14} {(make.__doc__ or '').splitlines()[0]}")
        return 0
    if options.input is not None:
        for name in chosen:
            targets.TARGETS[name]().check(options.input.read_bytes())
        return 0
    if importlib.util.find_spec("atheris") is None:
        print("atheris is not installed in this environment: pip install atheris", file=sys.stderr)
        return 2
    return 0 if fuzz_targets_in_turn(chosen, options.seconds, options.corpus) else 1


def fuzz_targets_in_turn(names: list[str], seconds: int, corpus: Path | None) -> bool:
    """Fuzzes each named target for `seconds`, and returns True if no failure was found.

    Inputs that reach new code are kept in the folder `corpus`, if one is given.
    """
    with tempfile.TemporaryDirectory(prefix="shoal-fuzz-") as directory:
        failures_dir = Path(tempfile.mkdtemp(prefix="shoal-found-"))
        # Put the fuzzing processes' temporary files into a directory that is deleted afterwards, because libFuzzer
        # exits without cleaning up.
        os.environ["TMPDIR"] = directory
        results = [fuzz_in_subprocess(name, seconds, corpus or Path(directory), failures_dir) for name in names]
        if all(results):
            failures_dir.rmdir()
        return all(results)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--one"]:
        fuzz_in_this_process(sys.argv[2])
    sys.exit(main())
