"""Keeps programs working that were written against earlier releases, or that stored their pickles.

- Up to 0.15, `Found` and `Decision` had no special methods, and so were always true. Programs write `if found:` to tell
  a result from None, and their subclasses may have a length or items of their own.
- Up to 0.13, a public function was pickled as a reference to the internal function of the same name. So the internal
  functions accept a `NodeRecord` and a `Task` too, although their wrappers in `inputs` never pass one.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Iterator
from typing import Any, TypeVar, cast

from ..nodes.derive import facts_of
from ..nodes.facts import NodeFacts
from ..nodes.node_record import NodeRecord
from ..request.policy import Policy
from ..request.task import Task
from .situation import Situation

_Class = TypeVar("_Class", bound=type)
_SPECIAL_METHODS = ("__bool__", "__len__", "__iter__", "__contains__", "__getitem__")


@functools.cache  # warn only once per process, because an actor runtime may repeat the test for each actor
def warn_of_truth_test() -> None:
    """Logs that a program has tested the truth of an empty result. Placement logs nothing else.

    The results of shoal's client are false if no node fits, and a program may wrongly expect the same here.
    """
    import logging

    logging.getLogger("shoal.placement").warning(
        "a result of shoal.placement is true even if no node fits; test found.nodes or decision.ok, "
        "or compare the result with None",
        stacklevel=3,  # the caller of `__bool__`
    )


def lets_mixins_override(result_class: _Class) -> _Class:
    """Makes subclasses inherit `__len__`, `__bool__` and similar methods from their mixins, not from this class."""

    def init_subclass(subclass: type, **keywords: object) -> None:
        cast("Any", super)(result_class, subclass).__init_subclass__(**keywords)
        for name in _SPECIAL_METHODS:
            owners = [base for base in subclass.__mro__ if name in vars(base)]
            if len(owners) > 1 and owners[0] is result_class:
                setattr(subclass, name, vars(owners[1])[name])

    setattr(result_class, "__init_subclass__", classmethod(init_subclass))  # noqa: B010 - type checkers refuse to assign a method
    return result_class


def subclass_overrides(result: object, base: type, method: str) -> bool:
    """Returns True if the result's class has replaced this method of `base`. Python's usual rules then apply to it."""
    return getattr(type(result), method) is not getattr(base, method)


def iterate_by_index(result: Any) -> Iterator[Any]:
    """Iterates as Python does over an object that has `__getitem__`, but no `__iter__`."""
    with contextlib.suppress(IndexError):
        for index in itertools.count():
            yield result[index]


def as_facts(node: NodeFacts | NodeRecord) -> NodeFacts:
    """Converts a `NodeRecord` to `NodeFacts`, treating the node as remote. Returns a `NodeFacts` unchanged."""
    return node if isinstance(node, NodeFacts) else facts_of(node, "")


def as_situation(task: Situation | Task) -> Situation:
    """Converts a `Task` to a `Situation` with the defaults of `place`. Returns a `Situation` unchanged."""
    return task if isinstance(task, Situation) else Situation(task, policy=Policy.banded, now=0.0)
