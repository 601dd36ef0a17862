"""Finds phrases that look like resource needs, but often are not: `up to 8 GPUs`, `20 core dumps`, `512B packets`.

What happens to such a phrase depends on who places the task:

- The library's functions ignore it by default. Programs pass them any description of their work, and a misread phrase
  would exclude a suitable node.
- An agent (`RankPolicy.by_need`) treats it as a need, because a program that reserves `up to 8 GPUs` must not get none.

Both quote the phrase in a warning. The patterns expect lower-case text with numerals as digits.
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

# Maximum number of descriptions whose result is cached. Programs tend to repeat a few descriptions.
_MAX_CACHED = 256

# Matches a size in bytes: `16gb`, `1.5 tib`.
_BYTES = r"(?<![\w.])[0-9][0-9.]* ?[mgt]i?b?"
# Matches a word for CPU cores: `cores`, `vcpu`, `threads`.
_CORES = r"(?:cores?|v?cpus?|threads)"
# Matches a number of GPUs or cores: `8 gpus`, `a core`.
_GPU_OR_CORE_COUNT = rf"\b(?:[0-9]+|an?) (?:gpus?|{_CORES})"
# Matches a size in bytes or a number of GPUs or cores: `16gb`, `8 gpus`.
_AMOUNT = rf"(?:{_BYTES}|{_GPU_OR_CORE_COUNT})\b"
# Matches an amount of a resource, or an article with a GPU's name: `8 gpus`, `an a100`.
_HARDWARE = rf"(?:{_AMOUNT}|\ban? [a-z]{{0,3}} ?[0-9]+\b)"
# Matches words that introduce an upper limit: `up to`, `maximum of`, `capped at`.
_AT_MOST = r"\b(?:up to|max(?:imum)?(?: of)?|limit(?:ed)? (?:it )?to|capped at)"

# Matches an upper limit of memory: `up to 16gb`. It is kept apart from the other ambiguous phrases, because only the
# library's functions treat it as ambiguous. An agent takes it as the peak memory that the task must get.
_MEMORY_LIMIT = rf"{_AT_MOST} {_BYTES}\b"
_AMBIGUOUS_PHRASES = (
    # Matches an upper limit of GPUs or cores: `up to 8 gpus`.
    rf"{_AT_MOST} {_GPU_OR_CORE_COUNT}\b",
    # Matches the upper end of a range, such as the 16 in `4-16 cores` or `8 to 16 gb`.
    rf"(?:(?<=\b[0-9])|(?<=\b[0-9]{{2}}))(?:-| to | or )[0-9]+(?= ?(?:[mgt]i?b|gpus|{_CORES})\b)",
    # Matches a preference, up to the next comma or semicolon: `ideally 2 gpus`.
    r"\b(?:prefer(?:ably)?|ideally|optionally) [^,;]*",
    # Matches optional hardware: `a gpu if available`, `64gb optional`.
    rf"{_HARDWARE},? \(?(?:(?:if|when) (?:available|possible|present|there is|you can)|(?:is )?optional)",
    # Matches a choice between GPUs and cores: `a gpu or 16 cores`, `cpu or a gpu`.
    rf"\b(?:[0-9]+|a) gpus? or (?:on )?(?:[0-9]+ |a |the )?{_CORES}|\b(?:[0-9]+ |a )?{_CORES} or (?:[0-9]+|a) gpus?",
    # Matches a count that is spread over several nodes: `16 gpus across 4 nodes`.
    rf"{_GPU_OR_CORE_COUNT} (?:across|over) (?!1 )\w+ (?:nodes|machines|servers|cluster)\b",
    # Matches a count that is the total of several nodes: `nodes with 16 gpus in total`.
    rf"\b(?:nodes|machines|servers) with {_GPU_OR_CORE_COUNT} (?:in )?total\b",
    # Matches a size of storage or a network speed: `500gb of scratch`, `10g ethernet`.
    rf"{_BYTES}(?: of)?(?: free)? (?:scratch|hdd|drive|raid|swap|network|ethernet|infiniband|nic|(?:up)?link)s?\b",
    # Matches a hardware word that only describes another noun: `20 core dumps`, `8gb memory leak`.
    rf"(?:{_BYTES} memory|\b(?:[0-9]+|a) (?:core|cpu|gpu))[ -]{NON_HARDWARE_NOUN}",
    # Matches two phrases that mention hardware without needing it: `64gb memory card`, `build a gpu image`.
    rf"{_BYTES} memory cards?\b|\bbuild a gpu (?:docker )?image\b",
    # Matches a flag's value that happens to precede a hardware word: `--epochs 100 cpu`.
    r"(?<!\S)--[\w-]+ [0-9]+ [cg]pu\b",
    # Matches a flag whose value is quoted free text: `--prompt "compare 2 gpus"`.
    r"(?<!\S)(?:-m|--(?:message|prompt|title|text|query))[ =](?:\"[^\"]*\"|'[^']*')",
    # Matches a port or a computer model that could be mistaken for a GPU's name: `listen on 4090`, `on a t480`.
    r"\blisten(?:s|ing)? on [0-9]+|\bon an? (?:[cdenrxz][0-9]{3}|t4[1-9]0)[a-z]?\b(?! gpu)",
    # Matches a UUID or a file name, parts of which could be mistaken for a model's size: `invoice-123b.pdf`,
    # `0a1b2c3d-123b-4c5d-8e9f-0a1b2c3d4e5f`.
    r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b|(?<!\S)\S*[0-9]b\S*\.(?:pdf|csv|txt|log|md|png|jpe?g|mp4|jsonl)\b",
    # Matches a model that runs outside the cluster: `gpt-oss:120b-cloud`, `llama-70b via the groq api`.
    r"(?<!\S)\S*[0-9]b(?:-cloud\b|\S* (?:through|via) (?:\w+ ){0,2}api\b)",
)

# Matches a number of threads: `200 threads`. That need not mean CPU cores: a program can have more threads than cores,
# and the phrase may be about discussion threads.
_THREADS = re.compile(r"\b[0-9]+ threads\b")
# Matches signs that a number of threads means CPU cores: `needs 8 threads`, `compile with 8 threads`.
_ABOUT_CPUS = re.compile(
    r"^[0-9]+ threads|\b(?:need|requir|at least|machine|node|cpu|compil|build|render|encod|transcod|simulat|on [0-9])"
)
# Matches a model size that is not part of a name: `512b`, `3 billion`. It may also be bytes, dollars or a room number.
_BARE_SIZE = re.compile(r"(?<![^\s$=(#])[0-9][0-9.]*(?: ?b|[- ]billion)(?![\w-])")
# Matches signs that a description is about a language model: `llama`, `finetune`, `serve a 70b`.
_ABOUT_MODELS = re.compile(
    r"model|param|llm|llama|qwen|mi[sx]tral|gemma|deepseek|falcon|gpt|inference|instruct|chat|context|lora|gguf|mlx"
    r"|\b(?:train|(?:fine)?tun[ei]|quanti[sz]|(?:q|fp|bf|int)[0-9])"
    r"|(?:^|\b(?:run|serve|load|host) (?:\S+ )?)[0-9.]+ ?b\b"
)
# Matches a call to a server on another machine: `--base-url http://box:8000`, `curl http://box/v1/chat`. The calling
# program names a model, but does not load it.
_CALLS_SERVER = re.compile(
    r"(?:--(?:base[-_]url|api[-_]base|endpoint)[ =]|\bcurl (?=.*/(?:api|v1)/).*)https?://(?!localhost|127\.|0\.)"
)
# Matches a model name that contains a size: `qwen2.5:14b`, `meta/llama-70b-chat`.
_SIZED_NAME = re.compile(r"(?<![\w./:-])[\w./:-]*[0-9]b\b[\w.-]*")


def ambiguous_phrases(task: Task) -> tuple[str, ...]:
    """Returns the phrases of a task's description that may or may not state a resource need, such as `up to 8 GPUs`.

    A phrase is returned even if the parser ignored it. Upper limits of memory (`up to 16GB`) are not returned.
    """
    return _split_off_ambiguous_phrases(task.description[:MAX_PARSED_CHARACTERS], include_memory_limits=False)[1]


def with_ambiguities_recorded(task: Task) -> Task:
    """Returns the task with its ambiguous phrases, such as `up to 8 GPUs`, saved for a warning to the user.

    The phrases are saved (in `Reading.doubted`) only if the task would get another model or other amounts without them.
    """
    reading = task.reading
    if reading is None or reading.doubted or not reading.prose or not ambiguous_phrases(task):
        return task
    # Compare the task's needs with and without the ambiguous phrases. Parse the amounts afresh for that, because
    # `reading` may also count GPUs named by model (`2 A100s`). `with_gpu_names_resolved` checks those for ambiguity.
    text_reading = task_from_description(task.description).reading or reading
    full_reading = attrs.evolve(reading, demand=text_reading.demand)
    certain_reading, ambiguous = without_ambiguous_needs(task, full_reading, include_memory_limits=False)
    with_phrases = attrs.evolve(task, reading=full_reading).as_read()
    without_phrases = attrs.evolve(task, reading=certain_reading).as_read()
    # No warning is needed if the needs are the same either way, for example because the caller gave explicit amounts.
    if (with_phrases.model, with_phrases.demand) == (without_phrases.model, without_phrases.demand):
        return task
    return attrs.evolve(task, reading=attrs.evolve(reading, doubted=ambiguous))


def without_ambiguous_needs(
    task: Task, reading: Reading, *, include_memory_limits: bool = True
) -> tuple[Reading, tuple[str, ...]]:
    """Removes from a parse result the needs that came from ambiguous phrases, such as `up to 8 GPUs`.

    Returns the new parse result and the ambiguous phrases. If removing them changes nothing, returns `reading` and no
    phrases. With `include_memory_limits`, an upper limit such as `up to 16GB` counts as ambiguous too.
    """
    # Nothing is ambiguous if the task starts an inference server, because its needs then come from the server's flags.
    if reading.starts_server or not reading.prose:
        return reading, ()
    reparsed, ambiguous = _split_off_ambiguous_phrases(
        task.description[:MAX_PARSED_CHARACTERS], include_memory_limits=include_memory_limits
    )
    if not ambiguous:
        return reading, ()

    # Take the amounts, GPU names and model from the description as parsed without its ambiguous phrases.
    certain = attrs.evolve(reading, demand=reparsed.demand)
    if reading.may_name_gpus:
        certain = attrs.evolve(certain, prose=reparsed.prose)
    has_same_model = (
        reparsed.model is not None and reading.model is not None and reparsed.model.name == reading.model.name.lower()
    )
    if not (has_same_model or task.command or task.model):
        certain = attrs.evolve(certain, model=reparsed.model)
    if certain == reading:
        return reading, ()
    return certain, ambiguous


@functools.lru_cache(_MAX_CACHED)
def _split_off_ambiguous_phrases(description: str, *, include_memory_limits: bool) -> tuple[Reading, tuple[str, ...]]:
    """Parses a description without its ambiguous phrases, and returns the parse result and those phrases.

    If there are no ambiguous phrases, nothing is parsed, and the parse result is empty.
    """
    text = numerals_to_digits(" ".join(description.lower().split()))
    ambiguous: list[str] = []
    for pattern in _ambiguity_patterns_for(text, include_memory_limits=include_memory_limits):
        for match in pattern.finditer(text):
            # Quote from the start of a word, so that the upper end of a range is shown as `4-16`, and not as `-16`.
            start = text.rfind(" ", 0, match.start()) + 1
            ambiguous.append(text[start : match.end()].strip())
        text = pattern.sub("", text)
    if not ambiguous:
        return Reading(), ()
    try:
        reading = with_description_parsed(Task(description=text), infer=True).reading
    except CapabilityError:  # the remaining text happens to look like an invalid requirement
        reading = None
    return reading or Reading(), tuple(ambiguous)


def _ambiguity_patterns_for(text: str, *, include_memory_limits: bool) -> list[re.Pattern[str]]:
    """Returns the patterns with which to search this description for ambiguous phrases.

    Some depend on the topic. For example, `512b` is ambiguous only if the text is not about a language model.
    """
    alternatives = _AMBIGUOUS_PHRASES
    if include_memory_limits:
        alternatives = (_MEMORY_LIMIT, *alternatives)
    # Compile this large pattern here and not at import, because only a task with a description needs it.
    patterns = [re.compile("|".join(alternatives))]
    if not _ABOUT_CPUS.search(text):
        patterns.append(_THREADS)
    if not _ABOUT_MODELS.search(text):
        patterns.append(_BARE_SIZE)
    if _CALLS_SERVER.search(text):
        patterns.append(_SIZED_NAME)
    return patterns
