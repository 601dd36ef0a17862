"""Builds the import error that an adapter raises if its third-party library is not installed."""

from __future__ import annotations

from ..errors import missing_extra


def make_missing_library_error(feature: str, package: str) -> ModuleNotFoundError:
    """Returns an error which says that a feature needs `package`, and how to install the package.

    The error is a ModuleNotFoundError, because that is what programs catch when they import optional modules.
    """
    error = missing_extra(feature, package)
    return ModuleNotFoundError(f"{error.message}; {error.hint}", name=package)
