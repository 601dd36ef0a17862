"""Prints how many bytes of memory the GPU of a Mac may use, according to Apple's Metal API.

`other_systems` runs this file in a subprocess. If the agent loaded Apple's frameworks itself, they would stay in
memory, and a crash in them would kill the agent.
"""

import ctypes

_FRAMEWORKS = "/System/Library/Frameworks"


def recommended_gpu_memory_bytes() -> int:
    """Returns Metal's `recommendedMaxWorkingSetSize` for the default GPU, or 0 if there is no GPU."""
    # Load Core Graphics first. Without that framework, Metal gives no default device to a program that has no window.
    ctypes.CDLL(f"{_FRAMEWORKS}/CoreGraphics.framework/CoreGraphics")
    metal = ctypes.CDLL(f"{_FRAMEWORKS}/Metal.framework/Metal")
    objc = ctypes.CDLL("/usr/lib/libobjc.A.dylib")
    pointer = ctypes.c_void_p
    device = ctypes.CFUNCTYPE(pointer)(("MTLCreateSystemDefaultDevice", metal))()
    # Read the device's property by sending it an Objective-C message.
    selector = ctypes.CFUNCTYPE(pointer, ctypes.c_char_p)(("sel_registerName", objc))
    send_message = ctypes.CFUNCTYPE(ctypes.c_uint64, pointer, pointer)(("objc_msgSend", objc))
    return send_message(device, selector(b"recommendedMaxWorkingSetSize")) if device else 0


if __name__ == "__main__":
    print(recommended_gpu_memory_bytes())  # noqa: T201 - the parent process reads the result from stdout
