"""Finds the requirement terms, model names and flags in a task's description that the parser ignores.

The user gets a warning about each of them. They are recognised only by their spelling, so a doubtful word is reported
too.
"""

from __future__ import annotations

import re

from ..models.model import Model

UPPER_BOUND_PHRASE = re.compile(
    r"\b(?:at most|(?:less|fewer) than|under) [0-9][0-9.]* ?(?:[mgt]i?b|cores?|v?cpus?|gpus?)\b"
)
_CACHE = (
    r"\b[a-z]{0,5}[0-9][\w-]{0,8} (?:kv|(?:kv[- ])?cache)\b|\b(?:kv|cache) (?:(?:in|at|as|of|type) )?[a-z]{0,5}[0-9]\w*"
)
NON_WEIGHT_TYPE_PHRASE = re.compile(rf"{_CACHE}|(?<!\S)-[\w-]+[ =]\S+")
"""Finds words in which a type such as `fp8` is not that of the weights: those about the cache, and a flag's value."""
_OF_A_MODEL = re.compile(rf"{_CACHE}|(?<!\S)[0-9]+ ?k\b")
_FLAG = re.compile(r"(?<!\S)--?[a-zA-Z][\w.-]*")
# A tag of ollama, a repository of Hugging Face, a file of weights, or a name with a version such as `qwen2.5`.
_MODEL = re.compile(
    r"(?<![^\s=])(?:[a-z][\w.-]+:[a-z0-9][\w.-]*|[\w.-]+/(?=[\w.-]*[0-9])[A-Za-z][\w.]*-[\w.-]+|\S+\.(?:gguf|safetensors)"
    r"|(?P<versioned>[A-Za-z]{3,}-?[0-9][\w.-]*))(?=[\s,;)]|$)"
)

# The forms of a requirement's terms. The settings of a command have the first ones too, and prose has the others.
_TERM = r"![a-z][\w./-]*|(?:has|lacks|runtime|model)\([^)]*\)|gpu\[[^\]]*\]|[a-z][\w./-]*(?: ?[<>!]?= ?|[<>])[^\s,]+"
_LOOSE_TERM = r"[a-z][\w./-]* (?:(?:not)?in ?\([^)]*\)|[0-9]\w*\.\.\w+|[<>] [0-9]\w*)|(?:gpu|tool)_\w+"
_IN_SENTENCE = re.compile(rf"(?<![^\s,(])(?:{_TERM})")
_AS_PLACE = re.compile(rf"(?<!\S)(?:on|in|at|where|needs?|requires?) ({_TERM}|{_LOOSE_TERM})")
_PROGRAM = re.compile(r"[.~]*/|(?:python[0-9.]*|make|dd|env) ")


def find_requirement_terms(text: str, *, is_command: bool) -> list[str]:
    """Returns the words that look like terms of a requirement. In a command, they must follow a word such as `on`."""
    terms: list[str] = _AS_PLACE.findall(text)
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
    name, is_sought = "" if model is None else model.name.lower(), runs_a_model and model is None
    models = [found[0].rstrip(".") for found in _MODEL.finditer(text) if is_sought or not found["versioned"]]
    return [
        *UPPER_BOUND_PHRASE.findall(prose),
        *(word for word in models if word.lower() not in name),
        *(words for words in _OF_A_MODEL.findall(prose) if name and words not in parsed_words),
        *(flag for flag in _FLAG.findall(text) if flag.lower() not in parsed_words.replace("=", " ").split()),
    ]
