"""The values in answers: nodes, query results, decisions, explanations, changes.

Clients and the embedded agent return the same classes, so a program can switch between them. All classes are
immutable, and need only the standard library. `of` reads the plain map of the socket: unknown fields are ignored,
missing ones are None or empty. Embedded agents and replicas return a private subclass of `Node`.

Values are pickled into actor messages between programs with different versions of shoal. A pickle names the module of
each class, so never move or rename one.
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
