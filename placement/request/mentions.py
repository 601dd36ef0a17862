"""Finds phrases in a task's description that name a label (`in rack a`) or a node (`on box`).

The phrases are checked against the cluster's actual labels, because nothing else shows that `rack a` names a label and
`rack server` does not. A match only causes a warning and does not affect placement, because the phrase may still be
ordinary prose.
"""

from __future__ import annotations

import copy
import functools
import re
from collections.abc import Callable

import attrs

from ...capabilities.values.values import CapValue
from .numerals import numerals_to_digits
from .task import Task

# Maximum number of descriptions whose result is cached. Programs tend to repeat a few descriptions.
_MAX_CACHED = 256

# Matches a word that may contain dots, slashes and hyphens: `rack`, `gpu-box.lan`.
_WORD = r"\w(?:[\w./-]*\w)?"
# Captures two adjacent words as a possible label and value: `rack a`, `zone: eu-1`. The lookahead lets pairs overlap.
_PAIR = re.compile(rf"(?<![\w./:=-])(?=(({_WORD}):? ({_WORD})))")
# Captures a possible node name: `on box`, `on node a`. Articles and GPUs do not match: `on the`, `on gpus`.
_ON_NAME = re.compile(rf"(?<!\S)on (?:(?:node|host|machine) |(?!(?:an?|the|gpus?)(?![\w-])))({_WORD})")


def word_matches_value(value: CapValue | None, word: str) -> bool:
    """Returns True if a word from a task's description names this label value.

    The word must be in lower case, with spelled-out numbers already converted to digits.
    """
    if value is None:
        return False
    text = str(value).lower()
    return word == text or (word[-1].isdecimal() and word == numerals_to_digits(text))


def find_label_and_node_mentions(
    unparsed: str, is_label: Callable[[str, str], bool], is_node: Callable[[str], bool]
) -> tuple[str, ...]:
    """Returns the phrases in `unparsed` that name a label and its value (`rack a`), or a node (`on box`).

    `unparsed`: the part of the description that the parser did not use (`Reading.rest`).
    """
    labels, nodes = _possible_label_and_node_phrases(unparsed)
    return (
        *(words for words, key, value in labels if is_label(key, value)),
        *(words for words, name in nodes if is_node(name)),
    )


@functools.lru_cache(_MAX_CACHED)
def _possible_label_and_node_phrases(unparsed: str) -> tuple[list[tuple[str, str, str]], list[tuple[str, str]]]:
    """Returns two lists of phrases: possible labels as (phrase, key, value), and possible nodes as (phrase, name)."""
    return _PAIR.findall(unparsed), [(found[0], found[1]) for found in _ON_NAME.finditer(unparsed)]


def with_mentions_recorded(task: Task, find_mentions: Callable[[str], tuple[str, ...]]) -> Task:
    """Returns the task with phrases such as `in rack a` or `on box` saved, so that a warning can say they were ignored.

    `find_mentions` takes the unparsed part of the description, and returns its phrases that name a label or a node.
    They are added to `reading.left_over`.
    """
    reading = getattr(task, "reading", None)  # a mock or another duck-typed task may lack `reading`
    if reading is None or not reading.rest:
        return task
    mentions = find_mentions(reading.rest)
    if not mentions:
        return task
    left_over = tuple(dict.fromkeys((*reading.left_over, *mentions)))
    # Copy the task without calling its constructor, because a user's subclass of `Task` may take other arguments. The
    # task's cached properties are copied too, and stay valid, because only the phrases for warnings change.
    task_copy = copy.copy(task)
    object.__setattr__(task_copy, "reading", attrs.evolve(reading, left_over=left_over, rest=""))
    return task_copy
