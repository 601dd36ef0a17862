"""Keeps the old module name of these classes, which pickles use. New code imports them from `engines/state`."""

from ..engines.state import Engines, EngineServer, ResidentModel, ServedModel, StoredModel

__all__ = ["EngineServer", "Engines", "ResidentModel", "ServedModel", "StoredModel"]
