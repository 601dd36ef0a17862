"""The module path that pickles of all releases name. Import from `engines/state` instead."""

from ..engines.state import Engines, EngineServer, ResidentModel, ServedModel, StoredModel

__all__ = ["EngineServer", "Engines", "ResidentModel", "ServedModel", "StoredModel"]
