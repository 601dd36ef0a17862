"""The reference of docs/reference/python.md, from the signatures and docstrings of the clients."""

import inspect

from pages import table
from shoal.agent import Claim
from shoal.agent.client.methods.blocking import ClaimCalls, Queries, SocketCalls

SECTIONS = (
    (Queries, "Queries and changes of the node. All clients and agents have them; only `aio.Client` awaits them."),
    (ClaimCalls, "Calls that wait for other nodes. All clients and agents have them; asyncio and trio await them."),
    (SocketCalls, "Methods of `Client` and `aio.Client`. Embedded agents have `published` and `watch` too."),
)


def _summary(member):
    return inspect.getdoc(member).partition("\n")[0]


def _row(name, method):
    signature = inspect.signature(method)
    bare = [each.replace(annotation=each.empty) for each in signature.parameters.values()][1:]
    call, returns = f"{name}{inspect.Signature(bare)}", signature.return_annotation
    if hasattr(method, "__wrapped__"):
        call, returns = f"with {call}", returns.removeprefix("Generator[").removesuffix("]")
    return f"`{call}`", f"`{returns}`", _summary(method)


def _public(kind, is_wanted):
    return [(name, member) for name, member in vars(kind).items() if is_wanted(member) and not name.startswith("_")]


def reference():
    parts = []
    for kind, title in SECTIONS:
        parts += [title, table(("method", "gives", "meaning"), [_row(*each) for each in _public(kind, callable)])]
    fields = [
        (f"`{name}`", f"`{field.fget.__annotations__['return']}`", _summary(field))
        for name, field in _public(Claim, lambda member: isinstance(member, property))
    ]
    fields += [_row(*each) for each in _public(Claim, callable)]
    parts += ["A `Claim` has these, beside `lost` and `lost_reason`.", table(("attribute", "type", "meaning"), fields)]
    return "\n\n".join(part.strip() for part in parts)
