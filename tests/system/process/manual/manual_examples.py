"""Runs the examples of a page as they are written, in order, and compares what they print with the page.

    python tests/system/process/manual/manual_examples.py [--write] docs/guides/jobs.md ...

`--write` puts the real output into the page where it differs. docs/internals/contributing.md describes the blocks.
"""

import re
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3] / "docs"))
import manual_lab
import pages

# These pages start their own agents, or need none.
WITHOUT_CLUSTER = ("docs/start/tutorial.md", "docs/start/install.md", "docs/guides/libraries.md")
# A reader types more slowly than this script. So a command that only looks is repeated until the cluster has caught up.
LOOKS = re.compile(
    r"(sudo )?(shoal (jobs|logs|gpus|claims|workers|members|find|explain|place|show|doctor|keys$)|curl|cat)"
)
# Seconds for that. With --write, the page's text may be one that never comes.
CATCH_UP_S, CATCH_UP_WRITING_S = 45, 12
# What differs from run to run: ids, times, ports that the system chose, and a small program's peak of memory.
# Also whether a job has ended by the time that `cancel` answers.
VARYING = (
    (r"\b(?=[a-f]*\d|[a-f]{8})[0-9a-f]{8,32}\b", "ID"),
    (r"(?<=known, data ).*", "AGE"),
    (r"\b\d{4}-\d\d-\d\d[T ][\d:.]+Z?|\b\d+(:\d\d)+\b", "TIME"),
    (r"\b(\d+(\.\d+)? ?(ms|s|m|h)(?![a-z]))+", "TIME"),
    (r"(?<=[:=])[2-6]\d{4}\b", "PORT"),
    (r"\b\d\dM\b", "PEAK"),
    (r"; what still runs gets its grace", ""),
    (r"[ \t]+", " "),
)
FILE_NAME = re.compile(r"(?:#!.*\n)?# (/etc/shoal/\S+|[\w-]+\.\w+)\n")


@dataclass(frozen=True)
class Step:
    """A command for the shell. `shown`: its output in the page, at `span`; with None, it only must end with 0.

    `varies`: a pattern for further parts of the output that differ from run to run.
    """

    command: str
    shown: str | None = None
    span: tuple[int, int] = (0, 0)
    varies: str = ""


def save(name, text):
    return f"mkdir -p \"$(dirname {name})\" && cat >{name} <<'END OF FILE'\n{text}END OF FILE"


def console_steps(block):
    """Yields each `$ ` line with the indented lines that continue it, and its output."""
    varies = block.remark.removeprefix("varies: ") if block.remark.startswith("varies: ") else ""
    for found in re.finditer(r"^\$ (.*(?:\n    .*)*)\n((?:(?!\$ ).*\n)*)", block.text, re.MULTILINE):
        start, end = found.span(2)
        yield Step(found[1], found[2], (block.span[0] + start, block.span[0] + end), varies)


def steps(text):
    """Yields the steps of a page."""
    blocks = pages.blocks(text)
    for block, following in zip(blocks, [*blocks[1:], None], strict=False):
        if block.remark.startswith(("tested in ", "not run: ")):
            continue
        if block.remark.startswith("meanwhile: "):
            yield Step(block.remark.removeprefix("meanwhile: "))
        if named := FILE_NAME.match(block.text):
            yield Step(save(named[1], block.text))
        elif block.language == "console":
            yield from console_steps(block)
        elif block.language == "sh":
            yield from (Step(line) for line in re.findall(r"^\S.*(?:\n +.*)*", block.text, re.MULTILINE))
        elif block.language == "python":
            yield Step(save("example.py", block.text))
            if (
                following
                and following.language == "text"
                and not text[block.span[1] : following.span[0]].strip("`\ntex")
            ):
                yield Step("python example.py", following.text, following.span)
            else:
                yield Step("python example.py")


def steady(text, varies):
    if varies:
        text = re.sub(varies, "ANY", text)
    for pattern, word in VARYING:
        text = re.sub(pattern, word, text)
    return text.strip()


def matches(step, printed):
    """Compares without what varies. In the page, `...` stands for any text."""
    pattern = ".*".join(re.escape(part.strip()) for part in steady(step.shown, step.varies).split("..."))
    return re.fullmatch(pattern, steady(printed, step.varies), re.DOTALL) is not None


def run_page(page, *, write):
    """Returns a text for each example that fails. Runs inside the lab's namespaces."""
    text = pages.read(page)
    manual_lab.set_up_machine()
    if page not in WITHOUT_CLUSTER:
        manual_lab.start_cluster()
    shell, failures, rewritten = manual_lab.Shell(), [], []
    for step in steps(text):
        code, printed = shell.run(step.command)
        if step.shown is None:
            if code != 0:
                failures.append(f"{step.command}\nended with {code}:\n{printed}")
            continue
        until = time.monotonic() + (CATCH_UP_WRITING_S if write or failures else CATCH_UP_S)
        # Each of these commands prints something in the end, so an empty output in the page is one to be written.
        while LOOKS.match(step.command) and not (printed and matches(step, printed)) and time.monotonic() < until:
            time.sleep(0.3)
            code, printed = shell.run(step.command)
        if matches(step, printed):
            continue
        if write:
            rewritten.append((step.span, f"{printed}\n" if printed else ""))
            print(f"$ {step.command}\n{printed}")
        else:
            failures.append(f"$ {step.command}\n--- the page shows\n{step.shown}--- it printed\n{printed}")
    for (start, end), printed in reversed(rewritten):
        text = text[:start] + printed + text[end:]
    if rewritten:
        (pages.TREE / page).write_text(text, encoding="utf-8")
    return failures


def command(page, *flags):
    """Returns the command that runs one page in a new lab."""
    return [*manual_lab.UNSHARE, sys.executable, __file__, "--inside", *flags, page]


def main(words):
    flags, names = (
        [word for word in words if word.startswith("-")],
        [word for word in words if not word.startswith("-")],
    )
    if "--inside" in flags:
        failures = run_page(names[0], write="--write" in flags)
        print(*(f"{names[0]}: {failure}\n" for failure in failures), sep="\n", end="")
        return bool(failures)
    names = [Path(name).resolve().relative_to(pages.TREE.resolve()).as_posix() for name in names]
    return max(subprocess.run(command(name, *flags), check=False).returncode for name in names)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
