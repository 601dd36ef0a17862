"""Tries CUDA or HIP in a child process, as a job would use it. `shoal doctor --gpus` and the agent both do that."""

import json
import os
import stat
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .support.interpreter import python_executable

# Timeout for CUDA or HIP to initialise. Without NVIDIA's persistence daemon, that takes several seconds for each GPU.
TRIAL_SECONDS = 60.0
FAULT_PREFIX = "CUDA fails: "
"""The start of the fault of a GPU that has failed the agent's trial."""

_UVM_DEVICE = Path("/dev/nvidia-uvm")
_NVIDIA_MODPROBE = Path("/usr/bin/nvidia-modprobe")
_OWN_STATUS = Path("/proc/self/status")


def query_gpu_runtime(vendor: str, environment: Mapping[str, str]) -> dict[str, Any]:
    """Runs `gpu_runtime.py` in a child process with the given environment, and returns its JSON output.

    If the child crashes or times out, the result has an `error` key.
    """
    command = [python_executable(), "-I", os.fspath(Path(__file__).with_name("gpu_runtime.py")), vendor]
    child = subprocess.Popen(  # noqa: S603 - the program is the current Python interpreter
        command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, errors="replace"
    )
    try:
        stdout_text, _ = child.communicate(timeout=TRIAL_SECONDS)
        return json.loads(stdout_text)
    except subprocess.TimeoutExpired:
        return {"error": f"no answer within {TRIAL_SECONDS:.0f} s"}
    except ValueError:
        return {"error": f"it crashed with status {child.returncode}"}
    finally:
        # Do not wait for the child to exit, because a process that hangs in a GPU driver may never exit.
        child.kill()


def error_of(runtime_output: Mapping[str, Any]) -> str:
    """Returns why the runtime failed according to the output of `query_gpu_runtime`, or "" if it worked."""
    if "missing" in runtime_output:
        return f"{runtime_output['missing']} cannot be loaded"
    return runtime_output.get("error", "")


def find_cuda_error(variables: Mapping[str, str]) -> str:
    """Tries CUDA with these additional environment variables, and returns its error.

    Returns "" if CUDA works, or if a failure in this process would say nothing about the users' jobs.
    """
    try:
        if _is_kept_from_uvm():
            return ""
        return error_of(query_gpu_runtime("nvidia", {**os.environ, **variables}))
    except OSError:
        return ""


def _is_kept_from_uvm() -> bool:
    """Returns True if this process cannot get at the device nvidia-uvm, which CUDA needs, although others can.

    If the device is missing, CUDA creates it by running nvidia-modprobe, which is setuid root. That has no effect under
    systemd's `NoNewPrivileges`.
    """
    if _UVM_DEVICE.exists():
        return not os.access(_UVM_DEVICE, os.R_OK | os.W_OK)
    can_be_created = _NVIDIA_MODPROBE.exists() and bool(_NVIDIA_MODPROBE.stat().st_mode & stat.S_ISUID)
    return can_be_created and b"NoNewPrivs:\t1" in _OWN_STATUS.read_bytes()
