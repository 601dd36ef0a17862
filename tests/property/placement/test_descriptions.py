"""However a description spells a need, the answer obeys it, or is refused with flags that work."""

import itertools
import random
import re
import shlex

import pytest
from shoal.capabilities import NodeCapabilities, RequirementError, parse_requirement
from shoal.placement import Demand, NodeRecord, Options, PlacementError, Policy, Preference, View, place
from shoal.placement.request.errors import DescriptionRefused

VIEW = View.of([NodeRecord(node_id="box", capabilities=NodeCapabilities({"cpu_count": 8, "ram_mb": 8192}))])
NUMERALS = {2: "two", 3: "three", 8: "eight", 12: "a dozen", 16: "sixteen", 24: "twenty-four", 64: "sixty four"}
PARTS = {
    "GPUs": "gpu_milli",
    "graphics cards": "gpu_milli",
    "cores": "cpus_milli",
    "CPUs": "cpus_milli",
    "vCPUs": "cpus_milli",
}
MINIMA = ("{} {}", "{}+ {}", "{}x {}", "{} x {}", "{}-{}", "at least {} {}", ">= {} {}", "{} or more {}", "{} free {}")
REVERSED = ("{1}: {0}", "{1} {0}", "{1} x{0}", "{1}={0}", "{1} >= {0}")
NO_MINIMA = ("more than {} {}", "> {} {}", "fewer than {} {}", "below {} {}", "<= {} {}", "{} {} or less")
BEFORE = ("", "needs ", "train with ", "run 300 epochs with ", "compile it, with ")
AFTER = ("", " for 5 hours", ", please", ".", " and 7 GB of RAM")


@pytest.mark.parametrize("seed", range(3))
def test_hardware_count_in_a_task_description_is_applied_or_refused(seed):
    chance = random.Random(seed)
    for _ in range(300):
        count, part = chance.choice(list(NUMERALS)), chance.choice(list(PARTS))
        form = chance.choice(MINIMA + REVERSED + NO_MINIMA)
        is_spelled_out = chance.random() < 0.3 and not re.search("[x=<>]", form)
        phrase = form.format(NUMERALS[count] if is_spelled_out else count, part)
        words = chance.choice(BEFORE) + chance.choice((phrase, phrase.lower())) + chance.choice(AFTER)

        try:
            task = place(VIEW, words, policy=Policy.agent, now=0.0).situation.task
        except PlacementError as error:
            refusal = error.problem
        except RequirementError as error:  # the whole text is a requirement, such as `cpus>=8`
            refusal = str(error)
        else:
            # The whole text may be a requirement, such as `cores=8`.
            is_obeyed = form not in NO_MINIMA and getattr(task.demand or Demand(), PARTS[part]) == 1000 * count
            assert is_obeyed or task.requirement is not None, words
            continue
        assert re.search(f"(?<![0-9]){count}(?![0-9])", refusal), words


NEEDS = (
    "2 GPUs", "a GPU with 20 GB", "two A100s", "an RTX 4090", "a T4", "a 24 GB card", "an AMD card", "16 cores",
    "8 threads", "64 GB RAM", "200 GB of memory", "40 GB VRAM", "macOS", "ARM", "x86", "Linux", "arch=arm64",
)  # fmt: skip
DOUBTS = (
    "{} if possible", "ideally {}", "train on {}, if you can", "train, {} (optional)", "not on {}", "anything but {}",
    "it crashes on {}", "it was trained on {}", "{} per worker",
)  # fmt: skip


def test_a_need_that_other_words_put_in_doubt_is_refused_and_neither_read_nor_lost():
    for need, doubt in itertools.product(NEEDS, DOUBTS):
        with pytest.raises(PlacementError, match="say it with"):
            place(VIEW, doubt.format(need), policy=Policy.agent, now=0.0)


@pytest.mark.parametrize("seed", range(3))
def test_the_flags_that_a_refusal_prints_lift_it(seed):
    chance = random.Random(seed)
    words = (  # noqa: SIM905 - a list would take a line per word
        "train with on and or not , ( ) needs 2 16 0.5 64GB 3TB GPUs A100 cores RAM disk CUDA 12.4 Ubuntu under $2/h "
        "nodes machine box rack b spot if more than total each --mem=8G --gpus x.py rack=b has(spot) without"
    ).split()
    labels = NodeCapabilities({"cpu_count": 8, "rack": "b", "spot": True})
    view = View.of([NodeRecord(node_id="id", name="box", capabilities=labels)])
    lifted = 0
    for _ in range(300):
        task, options = {"description": "run " + " ".join(chance.choices(words, k=5)), "demand": {}}, {}
        try:
            place(view, task, policy=Policy.agent, now=0.0)
        except DescriptionRefused as refusal:
            flags = re.match(r"say it with (.*?)(?: \(to reserve.*)?; if", refusal.hint)
        else:
            continue
        for flag, value in itertools.batched(shlex.split(flags[1]) if flags else (), 2, strict=True):
            match flag:
                case "--require" | "--model":
                    task["model" if flag == "--model" else "requirement"] = value
                case "--prefer":
                    options["prefer"] = [Preference(requirement=parse_requirement(value))]
                case "--avoid" | "--count":
                    options[flag[2:]] = int(value) if flag == "--count" else value
                case _:
                    task["demand"][flag[2:].replace("-", "_")] = value
        if flags:
            place(view, task, options=Options(**options), policy=Policy.agent, now=0.0)
            lifted += 1
    assert lifted > 100
