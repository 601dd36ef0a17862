"""Unwraps a single exception from the groups that nurseries create, so that callers can catch the error itself."""

from typing import NoReturn, cast


def unwrap_single_exception(error: BaseException) -> BaseException:
    """Strips the exception groups around a single exception. A group of several exceptions is returned as is."""
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        if len(group.exceptions) == 1:
            return unwrap_single_exception(group.exceptions[0])
        return group
    return error


def raise_preserving_context(error: BaseException) -> NoReturn:
    """Raises `error` and keeps its `__context__`. A plain `raise` in an `except` block would overwrite it."""
    context = error.__context__
    try:
        raise error
    finally:
        error.__context__ = context


def raise_single_exception_or_group(group: BaseExceptionGroup[BaseException]) -> NoReturn:
    """Raises the only exception in a nursery's group, or the whole group if it has several exceptions.

    Only the outermost group is unwrapped. If the user's code inside the nursery raised a group itself, the caller
    receives that group.
    """
    raise_preserving_context(group.exceptions[0] if len(group.exceptions) == 1 else group)
