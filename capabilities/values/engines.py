"""Re-exports the engine classes, because pickles refer to them by this module. New code uses `engines/state`."""

from ..engines.state import Engines, EngineServer, ResidentModel, ServedModel, StoredModel

__all__ = ["EngineServer", "Engines", "ResidentModel", "ServedModel", "StoredModel"]
