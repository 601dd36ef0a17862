"""Keeps the module name under which a moved class is pickled, so that earlier releases can load its pickles.

Release 0.16 moved these classes. The releases in the last column have them only in the former module.

    classes                      former module                      releases
    `Engines` and its parts      capabilities.values.engines        0.1 to 0.15
    `ModelShape`                 capabilities.values.model_shape    0.3 to 0.15
    `AgentSituation`             placement.border.agent_situation   0.14 and 0.15
    `SummaryRecord`              placement.border.client_nodes      0.14 and 0.15
"""

import sys
from types import ModuleType


def pickle_as_in(former_module: str, *kinds: type) -> None:
    """Makes pickles refer to the classes `kinds` by `former_module`, the module where release 0.15 defined them.

    The classes must all come from one module, and `former_module` must be a file that re-exports them.

    A stand-in for `former_module` is put into `sys.modules`, because cloudpickle, dill and `inspect` look only there
    for a class's module. Without it, the picklers would send a copy of the class.

    The real file is not imported here. An unpickling thread imports the two modules in the opposite order, so the two
    imports could deadlock.
    """
    real = vars(sys.modules[kinds[0].__module__])
    module = sys.modules.setdefault(former_module, ModuleType(former_module))
    vars(module).update({name: value for name, value in real.items() if not name.startswith("__")})
    module.__file__ = real.get("__file__")
    # dill looks the module up as an attribute of its package.
    package, _, name = former_module.rpartition(".")
    __import__(package)
    setattr(sys.modules[package], name, module)
    for kind in kinds:
        kind.__module__ = former_module
