"""Runs the examples of a page as they are written, in order, and compares what they print with the page.

    python tests/system/process/manual/manual_examples.py [--write] [--big] docs/guides/jobs.md ...

`--write` puts the real output into the page where it differs. `--big` runs the blocks that are marked so, in place of
the others. The pages share one lab. docs/internals/contributing.md describes the blocks.
"""

import re
import subprocess
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3] / "docs"))
import manual_lab
import pages

# These pages start their own agents, or need none.
WITHOUT_CLUSTER = ("docs/start/tutorial.md", "docs/reference/swactor-axis.md")
# A reader types more slowly than this script. So a command that only looks is repeated until the cluster has caught up.
LOOKS = re.compile(
    r"(sudo )?(shoal (jobs|logs|gpus|claims|workers|members|find|explain|place|show|doctor|keys$)|curl|cat)"
)
# Seconds for that. With --write, the page's text may be one that never comes.
CATCH_UP_S, CATCH_UP_WRITING_S = 45, 12
# What differs from run to run: ids, times, ports that the system chose, fences, and a small program's peak of memory.
# Also whether a job has ended by the time that `cancel` answers.
VARYING = (
    (r"\b(?=[a-f]*\d|[a-f]{8})[0-9a-f]{8,32}\b", "ID"),
    (r"(?<=known, data ).*", "AGE"),
    (r"\b\d{4}-\d\d-\d\d[T ][\d:.]+Z?|\b\d+(:\d\d)+\b", "TIME"),
    (r"\b(\d+(\.\d+)? ?(ms|s|m|h)(?![a-z]))+", "TIME"),
    (r"(?<=[:=])[2-6]\d{4}\b", "PORT"),
    (r"\b\d\dM\b", "PEAK"),
    (r"(?<=fence )\d+", "FENCE"),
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
    varies = block.remarks.get("varies", "")
    for found in re.finditer(r"^\$ (.*(?:\n    .*)*)\n((?:(?!\$ ).*\n)*)", block.text, re.MULTILINE):
        start, end = found.span(2)
        yield Step(found[1], found[2], (block.span[0] + start, block.span[0] + end), varies)


def own_steps(block, output):
    """Yields the commands of a block. `output`: the `text` block that follows it directly, or None."""
    if block.language == "console":
        yield from console_steps(block)
    elif block.language == "sh":
        yield from (Step(line) for line in re.findall(r"^\S.*(?:\n +.*)*", block.text, re.MULTILINE))
    elif block.language == "python":
        yield Step(save("example.py", block.text))
        if output:
            yield Step("python example.py", output.text, output.span, block.remarks.get("varies", ""))
        else:
            yield Step("python example.py")


def steps(text, *, big=False, left_to=None):
    """Yields the steps of a page: those of its big blocks, or of the others. Files are saved for both.

    `left_to`: take only the blocks that are marked `tested in` this file.
    """
    blocks = pages.blocks(text)
    for block, following in zip(blocks, [*blocks[1:], None], strict=False):
        named = FILE_NAME.match(block.text)
        if block.remarks.get("tested in") != left_to or (not named and ("big" in block.remarks) != big):
            continue
        if "meanwhile" in block.remarks:
            yield Step(block.remarks["meanwhile"])
        if named:
            yield Step(save(named[1], block.text))
            continue
        is_output = following and text[block.span[1] : following.span[0]].split() == ["```", "```text"]
        commands = list(own_steps(block, following if is_output else None))
        if condition := block.remarks.get("until"):
            # A job that has ended before the condition holds makes `kill` fail.
            waiting = f"until {condition} || ! kill -0 $!; do sleep 0.5; done; kill $! && {{ wait $!; true; }}"
            commands[-1] = replace(commands[-1], command=f"{commands[-1].command} &\n{waiting}")
        yield from commands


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


def run_page(page, *, write, big):
    """Returns a text for each example that fails. Runs inside the lab's namespaces."""
    text = pages.read(page)
    shell, failures, rewritten = manual_lab.Shell(), [], []
    for step in steps(text, big=big):
        code, printed = shell.run(step.command)
        if code != 0 and (step.shown is None or big):
            failures.append(f"{step.command}\nended with {code}:\n{printed}")
        if step.shown is None:
            continue
        until = time.monotonic() + (CATCH_UP_WRITING_S if write or failures else CATCH_UP_S)
        pause = 0.2
        # Each of these commands prints something in the end, so an empty output in the page is one to be written.
        while LOOKS.match(step.command) and not (printed and matches(step, printed)) and time.monotonic() < until:
            time.sleep(pause)
            pause = min(2 * pause, 2)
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


def run_pages(names, *, write=False, big=False):
    """Runs pages one after the other, each with an empty home and an idle cluster. Returns their failures."""
    manual_lab.set_up_machine()
    has_cluster, failures = not set(names) <= set(WITHOUT_CLUSTER), []
    if has_cluster:
        manual_lab.start_cluster()
    for index, page in enumerate(names):
        if index:
            manual_lab.tidy_up(has_cluster=has_cluster)
        failures += [f"{page}: {failure}\n" for failure in run_page(page, write=write, big=big)]
    return failures


def command(*words):
    """Returns the command that runs pages in a new lab. `words`: the pages and the flags."""
    return [*manual_lab.UNSHARE, sys.executable, __file__, "--inside", *words]


def main(words):
    flags = [word for word in words if word.startswith("-")]
    names = [word for word in words if not word.startswith("-")]
    if "--inside" in flags:
        failures = run_pages(names, write="--write" in flags, big="--big" in flags)
        print(*failures, sep="\n", end="")
        return bool(failures)
    names = [Path(name).resolve().relative_to(pages.TREE.resolve()).as_posix() for name in names]
    return subprocess.run(command(*names, *flags), check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
