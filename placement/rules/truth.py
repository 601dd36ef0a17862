"""Warns when a program tests the truth of an empty `Found` or `Decision`. Placement logs nothing else.

Both are true even if no node fits, because programs write `if found:` to tell a result from None. A client's results
are false in that case, so a program that tests an empty result may well be wrong. The first such test is logged.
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
    """Gives the `__len__`, `__bool__` and similar methods of a subclass's mixins priority over those of `result`.

    In earlier releases `result` had no such methods, so existing subclasses rely on those of their mixins.
    """
    for name in ("__bool__", "__len__", "__iter__", "__contains__", "__getitem__"):
        owners = [base for base in subclass.__mro__ if name in vars(base)]
        if len(owners) > 1 and owners[0] is result:
            setattr(subclass, name, vars(owners[1])[name])
