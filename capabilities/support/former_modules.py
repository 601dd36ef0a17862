"""Keeps the module name under which a moved class is pickled, so that earlier releases can load its pickles."""

import sys


def pickle_as_in(former_module: str, *kinds: type) -> None:
    """Makes pickles name these classes of one module as members of `former_module`, a file that re-exports them.

    `former_module` also becomes a second name of the classes' real module. cloudpickle and `inspect` look for a class's
    module only in `sys.modules`. If it is not there, cloudpickle sends a copy of the class, which fails `isinstance`.
    """
    module = sys.modules[former_module] = sys.modules[kinds[0].__module__]
    package, _, name = former_module.rpartition(".")
    __import__(package)
    setattr(sys.modules[package], name, module)  # dill finds a module as an attribute of its package
    for kind in kinds:
        kind.__module__ = former_module
