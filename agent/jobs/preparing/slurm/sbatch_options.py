"""Sorts the options of sbatch(1) into those that shoal obeys, refuses or ignores, and resolves their names. No I/O."""

from __future__ import annotations

import re
from typing import NamedTuple

from .....capabilities.values.errors import closest_match
from ...model.options import JobOptions
from .sbatch_values import GPU_SHARE_RESOURCES, PARSER_BY_DIRECTIVE, split_resource


class Refusal(NamedTuple):
    """What to do instead of a directive that shoal cannot obey.

    `replaced_by` names the fields of `JobOptions` that say the same, and `counter` the name for `--resource` that does.
    If the user has set one of them, the script is accepted.
    """

    advice: str
    replaced_by: tuple[str, ...] = ()
    counter: str = ""

    def is_replaced(self, options: JobOptions) -> bool:
        if self.counter:
            return self.counter.lower() in map(str.lower, options.resources or ())
        return any(getattr(options, field) not in (None, ()) for field in self.replaced_by)

    @property
    def hint(self) -> str:
        return f"{self.advice}, {'or' if self.replaced_by or self.counter else 'and'} remove the directive"


# The directives that list resources. Each entry needs its own flag; see `resource_refusal`.
RESOURCE_LIST_DIRECTIVES = ("licenses", "tres-per-task")
# Sites choose the name under which `--gres` gives a GPU's memory, such as `gpumem` or `VRAM`.
_GPU_MEMORY_RESOURCE = re.compile(r"gpu[_-]?(?:mem|memory|ram)|vram|gmem", re.IGNORECASE)
# The directives that decide where, when, whether or with what a job runs, but that shoal cannot obey.
REFUSAL_BY_DIRECTIVE = {
    "nodefile": Refusal("name the nodes with --on", ("node", "node_choice")),
    "gpus-per-socket": Refusal("ask for the GPUs with --gpus", ("gpus",)),
    **dict.fromkeys(("begin", "hold"), Refusal("submit the job when it may start")),
    "deadline": Refusal("cancel the job if it waits too long"),
    "test-only": Refusal("shoal explain shows which nodes fit"),
    "wait": Refusal("wait with shoal wait --job"),
    "wrap": Refusal("write the command into the script"),
    "input": Refusal("redirect the input in the script"),
    "export-file": Refusal("set the variables in the script"),
    **dict.fromkeys(("uid", "gid"), Refusal("submit the job as that user or group")),
    **dict.fromkeys(("container", "container-image", "environment"), Refusal("start the container in the script")),
}
# The values with which a refused directive asks for what shoal does anyway.
DEFAULT_VALUES: dict[str, tuple[str, ...]] = {"begin": ("now",), "input": ("none", "/dev/null")}
# Directives for accounting, mail, priorities and tuning, which mean nothing without Slurm.
IGNORED_DIRECTIVES = (
    "account", "acctg-freq", "batch", "bb", "bbf", "cluster-constraint", "clusters", "comment", "contiguous",
    "core-spec", "cores-per-socket", "cpu-bind", "cpu-freq", "delay-boot", "distribution", "extra", "extra-node-info",
    "get-user-env", "gpu-bind", "gpu-freq", "gres-flags", "ignore-pbs", "kill-on-invalid-dep", "mail-type",
    "mail-user", "mcs-label", "mem-bind", "network", "nice", "no-kill", "ntasks-per-socket",
    "overcommit", "oversubscribe", "parsable", "partition", "power", "prefer", "priority", "profile", "propagate",
    "qos", "quiet", "reboot", "reservation", "sockets-per-node", "spread-job", "switches", "thread-spec",
    "time-min", "tmp", "tres-bind", "use-min-nodes", "verbose", "wait-all-nodes", "wckey",
)  # fmt: skip
_DECISIVE_DIRECTIVES = (*PARSER_BY_DIRECTIVE, *REFUSAL_BY_DIRECTIVE, *RESOURCE_LIST_DIRECTIVES, "requeue", "no-requeue")
_LONG_NAME_BY_LETTER = {
    "a": "array", "b": "begin", "c": "cpus-per-task", "C": "constraint", "d": "dependency", "D": "chdir", "e": "error",
    "F": "nodefile", "G": "gpus", "H": "hold", "i": "input", "J": "job-name", "L": "licenses", "n": "ntasks",
    "N": "nodes", "o": "output", "t": "time", "w": "nodelist", "W": "wait", "x": "exclude",
}  # fmt: skip
# The letters of the options that take no value. They can be joined with the next option, as in `-vN1`.
SWITCH_LETTERS = "HOQWsv"
_LONG_NAME_BY_SPELLING = {name: name for name in _DECISIVE_DIRECTIVES} | {
    "tasks-per-node": "ntasks-per-node",
    "workdir": "chdir",
}
# Minimum similarity at which an unknown option counts as a typo. One wrong letter in a name of four scores 0.75.
_MIN_TYPO_SIMILARITY = 0.75


def resource_refusal(entry: str) -> Refusal:
    """Returns what replaces one entry of a list of resources, such as `shard:1`, `matlab@db:2` or `gres/gpu=1`."""
    name, fields = split_resource(entry)
    amount = fields[-1] if fields else ""
    if _GPU_MEMORY_RESOURCE.fullmatch(name):
        gibibytes = re.fullmatch("([0-9]+)GB?", amount, re.IGNORECASE)
        size = f"{gibibytes[1]}G" if gibibytes else "SIZE"
        return Refusal(f"ask for the GPU's memory with --gpu-memory {size}", ("gpu_memory",))
    if name.lower() in GPU_SHARE_RESOURCES:
        # How many shards or MPS units make a whole GPU is a setting of the site.
        return Refusal("ask for a part of a GPU, as with --gpus 0.25 or --gpu-memory 6GiB", ("gpus", "gpu_memory"))
    if name.lower() in ("gpu", "cpu"):
        field = f"{name.lower()}s"
        return Refusal(f"ask for the amount with --{field}", (field,))
    return Refusal(f"say it with --resource {name}=AMOUNT", counter=name)


def directive_name(option: str) -> str | None:
    """Returns the long name of an option such as `-t` or `--depend`, or None if shoal ignores the option.

    Like sbatch, this accepts a unique prefix. It raises ValueError for an ambiguous prefix or a likely typo. Any other
    unknown option is ignored, because a site's plugins add their own.
    """
    if not option.startswith("--"):
        return _LONG_NAME_BY_LETTER.get(option[1])
    name = option[2:].replace("_", "-")
    if name in _LONG_NAME_BY_SPELLING:
        return _LONG_NAME_BY_SPELLING[name]
    if name in IGNORED_DIRECTIVES:
        return None

    completions = sorted((each for each in _LONG_NAME_BY_SPELLING if each.startswith(name)), key=len)
    if len(completions) == 1:
        return _LONG_NAME_BY_SPELLING[completions[0]]
    if completions:
        raise ValueError(f"{option} is ambiguous; write --{' or --'.join(completions)}")
    if any(each.startswith(name) for each in IGNORED_DIRECTIVES):
        return None
    similar = [each for each in _DECISIVE_DIRECTIVES if abs(len(each) - len(name)) <= 1]
    if meant := closest_match(name, similar, _MIN_TYPO_SIMILARITY):
        raise ValueError(f"sbatch has no {option}; did you mean --{meant}?")
    return None
