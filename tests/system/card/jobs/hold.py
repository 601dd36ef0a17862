"""hold.py MIB SECONDS [busy] [late]: takes GPU memory through the driver's own library, and sleeps or computes.

It prints its pid when it has the memory. With `late`, it takes the memory only once the file `go` exists.
"""

import ctypes
import os
import sys
import time
from pathlib import Path

cuda = ctypes.CDLL("libcuda.so.1")


def call(name, *arguments):
    if code := getattr(cuda, name)(*arguments):
        sys.exit(f"{name} has failed with {code}")


context, memory, size = ctypes.c_void_p(), ctypes.c_uint64(), int(sys.argv[1]) << 20
call("cuInit", 0)
call("cuDevicePrimaryCtxRetain", ctypes.byref(context), 0)
call("cuCtxSetCurrent", context)
while "late" in sys.argv and not Path("go").exists():
    time.sleep(0.05)
call("cuMemAlloc_v2", ctypes.byref(memory), ctypes.c_size_t(size))
print("holding", os.getpid(), flush=True)
ends_at = time.monotonic() + float(sys.argv[2])
while time.monotonic() < ends_at:
    if "busy" in sys.argv:
        for _ in range(50):
            call("cuMemsetD32_v2", memory, 7, ctypes.c_size_t(size // 4))
        call("cuCtxSynchronize")
    else:
        time.sleep(0.05)
