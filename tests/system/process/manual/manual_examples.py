"""Runs the examples on pages of the manual, in order, and compares their output with the output that the page shows.

    python tests/system/process/manual/manual_examples.py [--write] [--big] docs/guides/jobs.md ...

`--write` updates the page with the real output where the two differ. `--big` runs only the code blocks that are marked
`big`, which are otherwise skipped. All pages of one run share a simulated machine (see `manual_lab`).

- In a `console` block, each `$` line must print the output shown. Ids, times and ports may differ, and `...` stands
  for any text.
- In an `sh` block, each line must exit with 0.
- A `python` block must print the `text` block that follows it.
- A block whose first line is a comment with a file's name is saved as that file.

An HTML comment directly before a block changes its test:

- `meanwhile: COMMAND` runs a command first. `PROGRAMS` in `manual_lab.py` lists the helpers.
- `varies: PATTERN` lets the matching output differ.
- `until: COMMAND` stops the block's last command when COMMAND succeeds.
- `big` runs the block only with `--big`.
- `tested in PATH` leaves the block to that test, which reads it with `left_to` in `tests/docs/pages.py`.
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

# The examples on these pages need no running cluster, because they start their own agents or use no agent.
WITHOUT_CLUSTER = ("docs/start/tutorial.md",)
# This pattern matches read-only commands, which are retried until their output matches the page. The script runs
# commands faster than a person types, so the cluster may not have caught up yet.
LOOKS = re.compile(
    r"(sudo )?(shoal (jobs|logs|gpus|claims|workers|members|find|explain|place|show|doctor|keys$)|curl|cat)"
)
# A read-only command is retried for this many seconds, until its output matches the manual.
CATCH_UP_S = 45
# This shorter retry timeout, in seconds, applies when a command's output will probably never match the manual. That is
# the case after an earlier example has failed, and while --write is updating the manual.
CATCH_UP_WRITING_S = 12
# Before a command's output is compared with the manual, these (regex, placeholder) pairs mask what differs from run to
# run. Examples are ids, times, ephemeral ports, and whether a job has already exited when `shoal cancel` responds.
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
    """One shell command from a page of the manual, with the output that the page shows for it.

    `shown` is that output, and `span` is its start and end offset in the page. If `shown` is None, the command only has
    to exit with code 0. `varies` is a regular expression for further parts of the output that differ from run to run.
    """

    command: str
    shown: str | None = None
    span: tuple[int, int] = (0, 0)
    varies: str = ""


def save(name, text):
    """Returns a shell command that writes `text` to the file `name`, and creates the file's directory if necessary."""
    return f"mkdir -p \"$(dirname {name})\" && cat >{name} <<'END OF FILE'\n{text}END OF FILE"


def console_steps(block):
    """Yields a `Step` for each `$ ` command of a console code block, with its continuation lines and its output."""
    varies = block.remarks.get("varies", "")
    for match in re.finditer(r"^\$ (.*(?:\n    .*)*)\n((?:(?!\$ ).*\n)*)", block.text, re.MULTILINE):
        start, end = match.span(2)
        yield Step(match[1], match[2], (block.span[0] + start, block.span[0] + end), varies)


def steps_of_block(block, output):
    """Yields the `Step`s that run one code block in the language `console`, `sh` or `python`.

    `output` is the `text` block that directly follows and shows what a Python block prints, or None.
    """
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
    """Yields the shell commands to run for the examples in a manual page's Markdown `text`, with their expected output.

    A page can tag a code block with an HTML comment before it. By default, blocks with these two tags are skipped:

    - "big" marks a heavy example. Pass `big=True` to run these blocks instead of the ordinary ones.
    - "tested in FILE" marks an example that another test runs. That test passes its FILE as `left_to`, which skips all
      other blocks.
    """
    blocks = pages.blocks(text)
    for block, next_block in zip(blocks, [*blocks[1:], None], strict=False):
        # A code block that begins with a comment such as "# train.py" shows the contents of a file. Always create such
        # files, whichever examples were selected by `big`.
        file_name = FILE_NAME.match(block.text)
        is_selected = file_name or ("big" in block.remarks) == big
        if block.remarks.get("tested in") != left_to or not is_selected:
            continue
        # An HTML comment "meanwhile: COMMAND" before a code block gives a setup command that readers do not see.
        if "meanwhile" in block.remarks:
            yield Step(block.remarks["meanwhile"])
        if file_name:
            yield Step(save(file_name[1], block.text))
            continue
        output_block = next_block if _is_output_of(block, next_block, text) else None
        block_steps = list(steps_of_block(block, output_block))
        # An HTML comment "until: CONDITION" marks a code block whose last command keeps running. Stop that command as
        # soon as the shell condition is true.
        if condition := block.remarks.get("until"):
            block_steps[-1] = _stop_when(condition, block_steps[-1])
        yield from block_steps


def _is_output_of(block, next_block, page_text):
    """Returns whether `next_block` is a `text` block that follows `block` with no prose in between."""
    if next_block is None:
        return False
    return page_text[block.span[1] : next_block.span[0]].split() == ["```", "```text"]


def _stop_when(condition, step):
    """Returns a copy of `step` that runs its command in the background until the shell command `condition` succeeds."""
    # If the background command exits before the condition is true, `kill` fails, and so does the whole step.
    wait_and_kill = f"until {condition} || ! kill -0 $!; do sleep 0.5; done; kill $! && {{ wait $!; true; }}"
    return replace(step, command=f"{step.command} &\n{wait_and_kill}")


def mask_varying_output(text, varies):
    """Returns command output with placeholders for the parts that differ between runs, such as ids and times.

    `varies` is a regular expression for further such parts, or an empty string.
    """
    if varies:
        text = re.sub(varies, "ANY", text)
    for pattern, placeholder in VARYING:
        text = re.sub(pattern, placeholder, text)
    return text.strip()


def matches(step, printed):
    """Returns whether the output `printed` matches the output that the manual shows for this step.

    Parts that differ between runs, such as ids and times, are ignored. In the manual, `...` stands for any text.
    """
    pattern = ".*".join(re.escape(part.strip()) for part in mask_varying_output(step.shown, step.varies).split("..."))
    return re.fullmatch(pattern, mask_varying_output(printed, step.varies), re.DOTALL) is not None


def run_page(page, *, write, big):
    """Runs the examples of one manual page in a shell, and returns a message for each example that fails.

    With `write`, output that differs from the page is written into the page, and is not a failure. `big` runs the
    examples that are marked "big" instead of the others. Call this only inside the namespaces of `manual_lab`.
    """
    text = pages.read(page)
    shell = manual_lab.Shell()
    failures = []
    corrections = []
    for step in steps(text, big=big):
        exit_code, printed = shell.run(step.command)
        # An example may demonstrate an error, so ignore the exit code if the manual shows output to compare with.
        # Examples tagged "big" must always succeed.
        must_succeed = step.shown is None or big
        if exit_code != 0 and must_succeed:
            failures.append(f"{step.command}\nended with {exit_code}:\n{printed}")
        if step.shown is None:
            continue
        timeout = CATCH_UP_WRITING_S if write or failures else CATCH_UP_S
        printed = _retry_if_read_only(shell, step, printed, timeout)
        if matches(step, printed):
            continue
        if write:
            corrections.append((step.span, f"{printed}\n" if printed else ""))
            print(f"$ {step.command}\n{printed}")
        else:
            failures.append(f"$ {step.command}\n--- the page shows\n{step.shown}--- it printed\n{printed}")
    # Apply the corrections from the end of the page backwards, so that the earlier offsets stay valid.
    for (start, end), printed in reversed(corrections):
        text = text[:start] + printed + text[end:]
    if corrections:
        (pages.TREE / page).write_text(text, encoding="utf-8")
    return failures


def _retry_if_read_only(shell, step, printed, timeout):
    """Repeats a read-only command until its output matches the manual, or for `timeout` seconds.

    `printed` is the output of the first run. Returns the output of the last run.
    """
    deadline = time.monotonic() + timeout
    pause = 0.2
    # An empty output never counts as a match, because every read-only command prints something eventually. If the
    # manual shows no output, the page has just not been filled in yet.
    while LOOKS.match(step.command) and not (printed and matches(step, printed)) and time.monotonic() < deadline:
        time.sleep(pause)
        pause = min(2 * pause, 2)
        _, printed = shell.run(step.command)
    return printed


def run_pages(names, *, write=False, big=False):
    """Runs the examples of the named pages, and returns a message for each example that fails.

    Each page starts with an empty home directory and an idle cluster.
    """
    manual_lab.set_up_machine()
    has_cluster = not set(names) <= set(WITHOUT_CLUSTER)
    failures = []
    if has_cluster:
        manual_lab.start_cluster()
    for index, page in enumerate(names):
        if index:
            manual_lab.tidy_up(has_cluster=has_cluster)
        failures += [f"{page}: {failure}\n" for failure in run_page(page, write=write, big=big)]
    return failures


def command(*words):
    """Returns the command line that runs this script in new namespaces. `words` are the pages to run and the flags."""
    return [*manual_lab.UNSHARE, sys.executable, __file__, "--inside", *words]


def main(words):
    """Runs the pages named in the command line arguments `words`, and returns the exit code.

    The script first restarts itself in new namespaces, with the additional flag `--inside`.
    """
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
