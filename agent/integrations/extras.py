"""The error of an integration whose library is not installed."""

from __future__ import annotations

from ..errors import missing_libraries_error


def missing_library(what: str, package: str) -> ModuleNotFoundError:
    """Returns `missing_libraries_error` as the error of a failed import, which programs with optional parts catch."""
    error = missing_libraries_error(what, package)
    return ModuleNotFoundError(f"{error.message}; {error.hint}", name=package)
