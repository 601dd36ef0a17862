"""The result types of queries: nodes, workers, placement decisions, explanations and change events.

Clients and the embedded agent return the same classes, so a program can switch between them. All classes are immutable,
and need only the standard library. The class method `of` builds an object from the plain map that the agent sends:
unknown fields are ignored, and missing fields become None or empty. Embedded agents and replicas return a private
subclass of `Node`.

These objects are pickled into actor messages between programs with different versions of shoal. A pickle names the
module of each class, so never move or rename a class.
"""

from .change import Change
from .explanation import Excluded, Explanation, Line, NearMiss, Total
from .node import Label, Node, Runtime, Vitals, nodes_of
from .outcome import Decision, Found, Members, ShownNode
from .picture import Picture
from .worker import Worker, Workers

__all__ = [
    "Change",
    "Decision",
    "Excluded",
    "Explanation",
    "Found",
    "Label",
    "Line",
    "Members",
    "NearMiss",
    "Node",
    "Picture",
    "Runtime",
    "ShownNode",
    "Total",
    "Vitals",
    "Worker",
    "Workers",
    "nodes_of",
]


def __dir__() -> list[str]:
    return __all__
