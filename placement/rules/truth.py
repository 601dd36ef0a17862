"""The truth value of `Found` and `Decision`, and the only output of placement.

Both are true even if no node fits, because programs write `if found:` to tell a result from None. A client's results
are false in that case, so a program that tests an empty result may well be wrong. The first such test is logged.
"""

import functools


@functools.cache  # once in a process, because a runtime may repeat the test for each actor
def warn_of_truth_test() -> None:
    import logging

    logging.getLogger("shoal.placement").warning(
        "a result of shoal.placement is true even if no node fits; test found.nodes or decision.ok, "
        "or compare the result with None",
        stacklevel=3,  # the caller of `__bool__`
    )


def prefer_mixins(subclass: type, result: type) -> None:
    """Lets the special methods of a subclass's other bases win over those of `result`, which once had none."""
    for name in ("__bool__", "__len__", "__iter__", "__contains__", "__getitem__"):
        owners = [base for base in subclass.__mro__ if name in vars(base)]
        if len(owners) > 1 and owners[0] is result:
            setattr(subclass, name, vars(owners[1])[name])
