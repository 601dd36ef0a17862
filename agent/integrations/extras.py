"""The error of an integration whose library is not installed."""

from __future__ import annotations

from ..errors import missing_extra


def missing_library(what: str, package: str) -> ModuleNotFoundError:
    """Returns `missing_extra` as the error that an import raises, which programs with optional parts catch."""
    error = missing_extra(what, package)
    return ModuleNotFoundError(f"{error.message}; {error.hint}", name=package)
