"""Finds the requirement terms, model names and flags in a task's description that the parser ignores.

The user gets a warning about each of them. They are recognised only by their spelling, so an ambiguous word is reported
too.
"""

from __future__ import annotations

import re

from ..models.model import Model

# Matches an upper limit of memory, cores or GPUs: `at most 2 gpus`, `under 16gb`.
UPPER_BOUND_PHRASE = re.compile(
    r"\b(?:at most|(?:less|fewer) than|under) [0-9][0-9.]* ?(?:[mgt]i?b|cores?|v?cpus?|gpus?)\b"
)
# Matches the data type of a model's KV cache: `fp8 kv cache`, `cache in q8_0`.
_CACHE = (
    r"\b[a-z]{0,5}[0-9][\w-]{0,8} (?:kv|(?:kv[- ])?cache)\b|\b(?:kv|cache) (?:(?:in|at|as|of|type) )?[a-z]{0,5}[0-9]\w*"
)
NON_WEIGHT_TYPE_PHRASE = re.compile(rf"{_CACHE}|(?<!\S)-[\w-]+[ =]\S+")
"""Matches phrases in which a data type does not describe the model's weights: `fp8 kv cache`, `-ctk q8_0`."""
# Matches a setting of a model, which is a cache type or a possible context length: `fp8 cache`, `32k`.
_MODEL_SETTING = re.compile(rf"{_CACHE}|(?<!\S)[0-9]+ ?k\b")
# Matches a command-line flag: `-j8`, `--batch-size`.
_FLAG = re.compile(r"(?<!\S)--?[a-zA-Z][\w.-]*")
# Matches a model as an ollama tag (`phi4:latest`), a Hugging Face repository (`microsoft/phi-4`), a file of weights
# (`tiny.gguf`), or a name with a version (`qwen2.5`).
_MODEL = re.compile(
    r"(?<![^\s=])(?:[a-z][\w.-]+:[a-z0-9][\w.-]*|[\w.-]+/(?=[\w.-]*[0-9])[A-Za-z][\w.]*-[\w.-]+|\S+\.(?:gguf|safetensors)"
    r"|(?P<versioned>[A-Za-z]{3,}-?[0-9][\w.-]*))(?=[\s,;)]|$)"
)

# Matches a condition on nodes: `!docker`, `has(git)`, `rack=a`. A command's arguments (`cc=gcc`) can match too.
_TERM = r"![a-z][\w./-]*|(?:has|lacks|runtime|model)\([^)]*\)|gpu\[[^\]]*\]|[a-z][\w./-]*(?: ?[<>!]?= ?|[<>])[^\s,]+"
# Matches text that may be a condition on nodes, or just prose: `rack in (a, b)`, `slots 4..8`, `slots > 4`, `tool_git`.
_LOOSE_TERM = r"[a-z][\w./-]* (?:(?:not)?in ?\([^)]*\)|[0-9]\w*\.\.\w+|[<>] [0-9]\w*)|(?:gpu|tool)_\w+"
# Matches a condition on nodes anywhere in a sentence, such as the `rack=a` in `build it, rack=a`.
_IN_SENTENCE = re.compile(rf"(?<![^\s,(])(?:{_TERM})")
# Captures a condition on nodes after a word such as `on` or `needs`: `on rack=a`, `needs slots > 4`.
_INTRODUCED_TERM = re.compile(rf"(?<!\S)(?:on|in|at|where|needs?|requires?) ({_TERM}|{_LOOSE_TERM})")
# Matches the start of a command line, which is a path or a program that takes settings: `./run`, `make cc=gcc`.
_PROGRAM = re.compile(r"[.~]*/|(?:python[0-9.]*|make|dd|env) ")


def find_requirement_terms(text: str, *, is_command: bool) -> list[str]:
    """Returns the parts of a description that look like conditions on nodes, such as `rack=a`.

    In a command line, a part counts only after a word such as `on`, because arguments like `cc=gcc` look the same.
    """
    terms: list[str] = _INTRODUCED_TERM.findall(text)
    if not (is_command or _PROGRAM.match(text)):
        terms += _IN_SENTENCE.findall(text)
    return terms


def looks_like_requirement_term(phrase: str) -> bool:
    return re.fullmatch(f"{_TERM}|{_LOOSE_TERM}", phrase) is not None


def find_unparsed_phrases(
    text: str, prose: str, parsed_words: str, model: Model | None, *, runs_a_model: bool
) -> list[str]:
    """Returns the upper bounds, model names and flags in a task's description that the parser did not use.

    `text` is the whole description, and `prose` is the part before any command line. `parsed_words` holds the words
    that the parser used, in lower case. `model` is the model that the parser found, if any. `runs_a_model` is True if
    keywords in the description suggest that the task runs a model.
    """
    model_name = "" if model is None else model.name.lower()
    # A word such as `qwen2.5` could be any versioned software. Report it as an ignored model only if the task seems to
    # run a model and the parser found none.
    lacks_model = runs_a_model and model is None
    possible_models = [match[0].rstrip(".") for match in _MODEL.finditer(text) if lacks_model or not match["versioned"]]
    parsed_flags = parsed_words.replace("=", " ").split()
    return [
        *UPPER_BOUND_PHRASE.findall(prose),
        *(name for name in possible_models if name.lower() not in model_name),
        *(setting for setting in _MODEL_SETTING.findall(prose) if model_name and setting not in parsed_words),
        *(flag for flag in _FLAG.findall(text) if flag.lower() not in parsed_flags),
    ]
