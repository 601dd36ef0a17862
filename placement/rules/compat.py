"""Logs a warning when a program tests the truth of an empty `Found` or `Decision`. Placement logs nothing else.

Both classes are true even if no node fits, because existing programs write `if found:` to tell a result from None. The
results of shoal's client, however, are false if no node fits, and a program may wrongly expect the same here. Only the
first such test in a process is logged.
"""

import functools


@functools.cache  # warn only once per process, because an actor runtime may repeat the test for each actor
def warn_of_truth_test() -> None:
    import logging

    logging.getLogger("shoal.placement").warning(
        "a result of shoal.placement is true even if no node fits; test found.nodes or decision.ok, "
        "or compare the result with None",
        stacklevel=3,  # the caller of `__bool__`
    )


def prefer_mixins(subclass: type, result: type) -> None:
    """Makes `subclass` inherit `__len__`, `__bool__` and similar methods from its mixins instead of from `result`.

    `result` is the base class, `Found` or `Decision`. In earlier releases it had no such methods, so existing
    subclasses expect the methods of their mixins to be used.
    """
    for name in ("__bool__", "__len__", "__iter__", "__contains__", "__getitem__"):
        owners = [base for base in subclass.__mro__ if name in vars(base)]
        if len(owners) > 1 and owners[0] is result:
            setattr(subclass, name, vars(owners[1])[name])
