"""Makes a real file or folder unreadable, also for tests that run as root."""

import contextlib
import ctypes
import os
import sys

_CAPABILITY_VERSION_3 = 0x20080522
# CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH, with which root ignores a file's mode.
_IGNORE_MODES = 1 << 1 | 1 << 2


@contextlib.contextmanager
def closed(path):
    """During the block, this thread may neither read nor enter `path`."""
    mode = path.stat().st_mode
    path.chmod(0)
    try:
        with _obeying_modes() if sys.platform == "linux" and os.geteuid() == 0 else contextlib.nullcontext():
            yield path
    finally:
        path.chmod(mode)


@contextlib.contextmanager
def _obeying_modes():
    libc = ctypes.CDLL(None)
    # See capget(2). The first word of `sets` has the effective capabilities 0 to 31.
    header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
    assert libc.capget(header, sets) == 0
    effective = sets[0]
    sets[0] &= ~_IGNORE_MODES
    assert libc.capset(header, sets) == 0
    try:
        yield
    finally:
        sets[0] = effective
        assert libc.capset(header, sets) == 0
