"""Prints how many bytes of memory the GPU of a Mac may use, according to Apple's Metal API.

`other_systems` runs this file in a subprocess. If the agent loaded Apple's frameworks itself, they would stay in
memory, and a crash in them would kill the agent.
"""

import ctypes

_FRAMEWORKS = "/System/Library/Frameworks"


def working_set_bytes() -> int:
    # Load Core Graphics first. Without that framework, Metal gives no default device to a program that has no window.
    ctypes.CDLL(f"{_FRAMEWORKS}/CoreGraphics.framework/CoreGraphics")
    metal, runtime = ctypes.CDLL(f"{_FRAMEWORKS}/Metal.framework/Metal"), ctypes.CDLL("/usr/lib/libobjc.A.dylib")
    pointer = ctypes.c_void_p
    device = ctypes.CFUNCTYPE(pointer)(("MTLCreateSystemDefaultDevice", metal))()
    selector = ctypes.CFUNCTYPE(pointer, ctypes.c_char_p)(("sel_registerName", runtime))
    send = ctypes.CFUNCTYPE(ctypes.c_uint64, pointer, pointer)(("objc_msgSend", runtime))
    return send(device, selector(b"recommendedMaxWorkingSetSize")) if device else 0


if __name__ == "__main__":
    print(working_set_bytes())  # noqa: T201 - the parent process reads the result from stdout
