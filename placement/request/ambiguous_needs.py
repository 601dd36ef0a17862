"""Finds words that have the form of a need, but often are none: `up to 8 GPUs`, `20 core dumps`, `512B packets`.

Programs pass the library any description of their work, and a misread word would cost them a suitable node. So the
library's filter leaves these words out, with a warning. The order by need reads them, because a program that reserves
`up to 8 GPUs` must not get none, and quotes them in a warning.
"""

from __future__ import annotations

import functools
import re

import attrs

from ...capabilities.values.errors import CapabilityError
from .description import task_from_description, with_description_parsed
from .needs_parser import MAX_PARSED_CHARACTERS
from .numerals import numerals_to_digits
from .task import Reading, Task
from .unparsed_hardware import NON_HARDWARE_NOUN

# Limit of cached texts. Programs repeat a few.
_MAX_CACHED = 256

_BYTES = r"(?<![\w.])[0-9][0-9.]* ?[mgt]i?b?"
_CORES = r"(?:cores?|v?cpus?|threads)"
_COUNTED = rf"\b(?:[0-9]+|an?) (?:gpus?|{_CORES})"
_AMOUNT = rf"(?:{_BYTES}|{_COUNTED})\b"
_HARDWARE = rf"(?:{_AMOUNT}|\ban? [a-z]{{0,3}} ?[0-9]+\b)"
_AT_MOST = r"\b(?:up to|max(?:imum)?(?: of)?|limit(?:ed)? (?:it )?to|capped at)"

# An upper limit of memory. The library doubts it, but for the order by need it is the peak that the task must get.
_PEAK = rf"{_AT_MOST} {_BYTES}\b"
_NO_NEEDS = (
    # An upper limit of GPUs or cores, or the upper end of a range.
    rf"{_AT_MOST} {_COUNTED}\b",
    rf"(?:(?<=\b[0-9])|(?<=\b[0-9]{{2}}))(?:-| to | or )[0-9]+(?= ?(?:[mgt]i?b|gpus|{_CORES})\b)",
    # A wish, or one of two alternatives.
    r"\b(?:prefer(?:ably)?|ideally|optionally) [^,;]*",
    rf"{_HARDWARE},? \(?(?:(?:if|when) (?:available|possible|present|there is|you can)|(?:is )?optional)",
    rf"\b(?:[0-9]+|a) gpus? or (?:on )?(?:[0-9]+ |a |the )?{_CORES}|\b(?:[0-9]+ |a )?{_CORES} or (?:[0-9]+|a) gpus?",
    # The sum over several nodes.
    rf"{_COUNTED} (?:across|over) (?!1 )\w+ (?:nodes|machines|servers|cluster)\b",
    rf"\b(?:nodes|machines|servers) with {_COUNTED} (?:in )?total\b",
    # An amount of something else.
    rf"{_BYTES}(?: of)?(?: free)? (?:scratch|hdd|drive|raid|swap|network|ethernet|infiniband|nic|(?:up)?link)s?\b",
    rf"(?:{_BYTES} memory|\b(?:[0-9]+|a) (?:core|cpu|gpu))[ -]{NON_HARDWARE_NOUN}",
    rf"{_BYTES} memory cards?\b|\bbuild a gpu (?:docker )?image\b",
    # The value of a flag: `--epochs 100 cpu`.
    r"(?<!\S)--[\w-]+ [0-9]+ [cg]pu\b",
    r"(?<!\S)(?:-m|--(?:message|prompt|title|text|query))[ =](?:\"[^\"]*\"|'[^']*')",
    # A port, or a type of computer, where a GPU's name could stand.
    r"\blisten(?:s|ing)? on [0-9]+|\bon an? (?:[cdenrxz][0-9]{3}|t4[1-9]0)[a-z]?\b(?! gpu)",
    # A UUID or a document, whose name may contain `123b`.
    r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b|(?<!\S)\S*[0-9]b\S*\.(?:pdf|csv|txt|log|md|png|jpe?g|mp4|jsonl)\b",
    # A model that runs elsewhere.
    r"(?<!\S)\S*[0-9]b(?:-cloud\b|\S* (?:through|via) (?:\w+ ){0,2}api\b)",
)

# A program can have more threads than cores, and so can a forum.
_THREADS = re.compile(r"\b[0-9]+ threads\b")
_ABOUT_CPUS = re.compile(
    r"^[0-9]+ threads|\b(?:need|requir|at least|machine|node|cpu|compil|build|render|encod|transcod|simulat|on [0-9])"
)
# A size that is no part of a name may be bytes, dollars or a room's number.
_BARE_SIZE = re.compile(r"(?<![^\s$=(#])[0-9][0-9.]*(?: ?b|[- ]billion)(?![\w-])")
_ABOUT_MODELS = re.compile(
    r"model|param|llm|llama|qwen|mi[sx]tral|gemma|deepseek|falcon|gpt|inference|instruct|chat|context|lora|gguf|mlx"
    r"|\b(?:train|(?:fine)?tun[ei]|quanti[sz]|(?:q|fp|bf|int)[0-9])"
    r"|(?:^|\b(?:run|serve|load|host) (?:\S+ )?)[0-9.]+ ?b\b"
)
# A client of a server on another machine names a model, but does not load it.
_CALLS_SERVER = re.compile(
    r"(?:--(?:base[-_]url|api[-_]base|endpoint)[ =]|\bcurl (?=.*/(?:api|v1)/).*)https?://(?!localhost|127\.|0\.)"
)
_SIZED_NAME = re.compile(r"(?<![\w./:-])[\w./:-]*[0-9]b\b[\w.-]*")


def ambiguous_phrases(task: Task) -> tuple[str, ...]:
    """Returns the words of the description that the order by need doubts, whether or not they were read as needs."""
    return _split_off_ambiguous_phrases(task.description[:MAX_PARSED_CHARACTERS], include_memory_limits=False)[1]


def with_ambiguities_recorded(task: Task) -> Task:
    """Sets `Reading.doubted` if `Task.as_read` would take a model or an amount from doubtful words."""
    read = task.reading
    if read is None or read.doubted or not read.prose or not ambiguous_phrases(task):
        return task
    # `with_gpu_names_resolved` may have added GPUs to the demand. It notes its own doubts, so compare without those
    # GPUs.
    of_text = task_from_description(task.description).reading or read
    whole = attrs.evolve(read, demand=of_text.demand)
    certain, doubtful = without_ambiguous_needs(task, whole, include_memory_limits=False)
    with_words = attrs.evolve(task, reading=whole).as_read()
    without_words = attrs.evolve(task, reading=certain).as_read()
    # The words have no effect if, for example, the caller's own demand overrides the doubtful amount.
    if (with_words.model, with_words.demand) == (without_words.model, without_words.demand):
        return task
    return attrs.evolve(task, reading=attrs.evolve(read, doubted=doubtful))


def without_ambiguous_needs(
    task: Task, reading: Reading, *, include_memory_limits: bool = True
) -> tuple[Reading, tuple[str, ...]]:
    """Returns the task's reading without the needs in doubtful words, and those words if they were read as needs."""
    if reading.starts_server or not reading.prose:  # an engine's command is read by its table
        return reading, ()
    rest, doubtful = _split_off_ambiguous_phrases(
        task.description[:MAX_PARSED_CHARACTERS], include_memory_limits=include_memory_limits
    )
    if not doubtful:
        return reading, ()
    certain = attrs.evolve(reading, demand=rest.demand)
    if reading.may_name_gpus:
        certain = attrs.evolve(certain, prose=rest.prose)
    has_same_model = (
        rest.model is not None and reading.model is not None and rest.model.name == reading.model.name.lower()
    )
    if not (has_same_model or task.command or task.model):
        certain = attrs.evolve(certain, model=rest.model)
    if certain == reading:
        return reading, ()
    return certain, doubtful


@functools.lru_cache(_MAX_CACHED)
def _split_off_ambiguous_phrases(description: str, *, include_memory_limits: bool) -> tuple[Reading, tuple[str, ...]]:
    """Returns the reading of a text without its doubtful words, and those words. Without any, nothing is read."""
    text = numerals_to_digits(" ".join(description.lower().split()))
    no_needs = _NO_NEEDS
    if include_memory_limits:
        no_needs = (_PEAK, *no_needs)
    patterns = [re.compile("|".join(no_needs))]  # compiled late, because only a task with a description needs it
    if not _ABOUT_CPUS.search(text):
        patterns.append(_THREADS)
    if not _ABOUT_MODELS.search(text):
        patterns.append(_BARE_SIZE)
    if _CALLS_SERVER.search(text):
        patterns.append(_SIZED_NAME)
    doubtful: list[str] = []
    for pattern in patterns:
        for found in pattern.finditer(text):
            # Quote from the start of a word, so that the upper end of a range is shown as `4-16`, and not as `-16`.
            start = text.rfind(" ", 0, found.start()) + 1
            doubtful.append(text[start : found.end()].strip())
        text = pattern.sub("", text)
    if not doubtful:
        return Reading(), ()
    try:
        rest = with_description_parsed(Task(description=text), infer=True).reading
    except CapabilityError:  # what is left only looks like a requirement
        rest = None
    return rest or Reading(), tuple(doubtful)
