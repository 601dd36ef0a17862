"""Keeps the module name under which a moved class is pickled, so that earlier releases can load its pickles."""

import sys
from types import ModuleType


def pickle_as_in(former_module: str, *kinds: type) -> None:
    """Makes pickles name these classes of one module as members of `former_module`, a file that re-exports them.

    `former_module` is also registered now, with the contents of the real module. cloudpickle, dill and `inspect` look
    for a class's module without importing it. If it is missing, the picklers send a copy of the class.
    Importing the file here could deadlock with a thread that is unpickling, and so imports the two in the other order.
    """
    real = vars(sys.modules[kinds[0].__module__])
    module = sys.modules.setdefault(former_module, ModuleType(former_module))
    vars(module).update({name: value for name, value in real.items() if not name.startswith("__")})
    module.__file__ = real.get("__file__")
    package, _, name = former_module.rpartition(".")
    __import__(package)
    setattr(sys.modules[package], name, module)
    for kind in kinds:
        kind.__module__ = former_module
