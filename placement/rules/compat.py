"""Keeps programs working that were written against earlier releases, or that stored pickles with them.

Up to release 0.15, `Found` and `Decision` had no special methods such as `__len__`, and so were always true. Programs
from that time write `if found:` to tell a result from None, and their subclasses may define such methods themselves.
Most functions here preserve that behaviour.

Up to release 0.13, pickling a public function stored a reference to the internal function of the same name. Such a
pickle bypasses the public wrapper, which converts the arguments. So the internal functions convert them too, with
`as_facts` and `as_situation`.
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


@functools.cache  # Warn only once per process, because an actor runtime may repeat `if result:` for each actor.
def warn_of_truth_test() -> None:
    """Warns a program that wrote `if result:` for a placement result in which no node fits.

    Such a result is still true, because programs for release 0.15 and earlier rely on that. That may surprise the
    programmer, because the results of shoal's client are false if no node fits.

    This is the only message that placement logs.
    """
    import logging

    logging.getLogger("shoal.placement").warning(
        "a result of shoal.placement is true even if no node fits; test found.nodes or decision.ok, "
        "or compare the result with None",
        stacklevel=3,  # Report the line of the program that triggered `__bool__`.
    )


def lets_mixins_override(result_class: _Class) -> _Class:
    """Class decorator: in `class Sub(Decorated, Mixin)`, makes the mixin's `__len__`, `__bool__` and so on win.

    Python would normally use the methods of `Decorated`, because it is listed first. But up to release 0.15 it had no
    such methods, so older programs expect those of their mixin.
    """

    def init_subclass(subclass: type, **keywords: object) -> None:
        cast("Any", super)(result_class, subclass).__init_subclass__(**keywords)
        for name in _SPECIAL_METHODS:
            owners = [base for base in subclass.__mro__ if name in vars(base)]
            if len(owners) > 1 and owners[0] is result_class:
                setattr(subclass, name, vars(owners[1])[name])

    setattr(result_class, "__init_subclass__", classmethod(init_subclass))  # noqa: B010 - type checkers refuse to assign a method
    return result_class


def subclass_overrides(result: object, base: type, method: str) -> bool:
    """Returns True if the class of `result` overrides the named method of `base`.

    Up to release 0.15, the result classes had no `__bool__`, `__iter__` or `__contains__`. Python therefore fell back
    on a subclass's own methods, such as `__len__`. Callers use this check to keep that behaviour.
    """
    return getattr(type(result), method) is not getattr(base, method)


def iterate_by_index(result: Any) -> Iterator[Any]:
    """Yields `result[0]`, `result[1]` and so on until IndexError, as Python does for a class without `__iter__`.

    Subclasses of `Found` written for release 0.15 and earlier may define only `__getitem__`.
    """
    with contextlib.suppress(IndexError):
        for index in itertools.count():
            yield result[index]


def as_facts(node: NodeFacts | NodeRecord) -> NodeFacts:
    """Converts a `NodeRecord` to the `NodeFacts` of a remote node. `NodeFacts` are returned unchanged.

    The public functions normally do this conversion. Pickles from release 0.13 and earlier bypass them, and call the
    internal functions directly.
    """
    return node if isinstance(node, NodeFacts) else facts_of(node, "")


def as_situation(task: Situation | Task) -> Situation:
    """Wraps a bare `Task` in a `Situation` with default settings. A `Situation` is returned unchanged.

    The public functions normally do this conversion. Pickles from release 0.13 and earlier bypass them, and call the
    internal functions directly.
    """
    return task if isinstance(task, Situation) else Situation(task, policy=Policy.banded, now=0.0)
