"""Re-exports the engine classes under the module name that their pickles use. New code imports `engines/state`.

Releases 0.1 to 0.15 defined the classes here, and later releases still write this module's name into pickles.
"""

from ..engines.state import Engines, EngineServer, ResidentModel, ServedModel, StoredModel

__all__ = ["EngineServer", "Engines", "ResidentModel", "ServedModel", "StoredModel"]
