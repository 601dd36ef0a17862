"""Keeps programs working that were written against earlier releases, or that stored their pickles.

- Release 0.15 and earlier need `warn_of_truth_test`, `lets_mixins_override`, `subclass_overrides` and
  `iterate_by_index`. Their `Found` and `Decision` had no special methods, and so were always true. Programs write `if
  found:` to tell a result from None, and their subclasses may define a length or items.
- Release 0.13 and earlier need `as_facts` and `as_situation`. They pickled a public function as a reference to the
  internal function of the same name. So the internal functions accept a `NodeRecord` and a `Task` too, although their
  wrappers in `inputs` never pass one.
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
    """Logs a warning that a program has used a placement result without nodes as a condition (`if result:`).

    The result is always true, because programs for release 0.15 and earlier rely on that. But the results of shoal's
    client are false if no node fits, and a program may wrongly expect the same here. Placement logs nothing else.
    """
    import logging

    logging.getLogger("shoal.placement").warning(
        "a result of shoal.placement is true even if no node fits; test found.nodes or decision.ok, "
        "or compare the result with None",
        stacklevel=3,  # Report the line of the program that triggered `__bool__`.
    )


def lets_mixins_override(result_class: _Class) -> _Class:
    """Makes subclasses inherit `__len__`, `__bool__` and similar methods from their mixins, not from `result_class`.

    Up to release 0.15, the result classes lacked these methods, so a program's mixin supplied them.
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

    Subclasses written for release 0.15 and earlier expect Python to derive truth, iteration and `in` from their own
    methods.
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
    """Converts a `NodeRecord` to `NodeFacts`, treating the node as remote. Returns a `NodeFacts` unchanged.

    Functions pickled by release 0.13 and earlier skip the public wrappers that normally convert the argument.
    """
    return node if isinstance(node, NodeFacts) else facts_of(node, "")


def as_situation(task: Situation | Task) -> Situation:
    """Converts a `Task` to a `Situation` with the defaults of `place`. Returns a `Situation` unchanged.

    Functions pickled by release 0.13 and earlier skip the public wrappers that normally convert the argument.
    """
    return task if isinstance(task, Situation) else Situation(task, policy=Policy.banded, now=0.0)
