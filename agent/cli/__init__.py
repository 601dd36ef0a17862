"""The command line. It starts fast, because importing it imports neither attrs nor trio."""

from .entry import main

__all__ = ["main"]


def __dir__() -> list[str]:
    return __all__
