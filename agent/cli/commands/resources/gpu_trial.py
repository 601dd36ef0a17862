"""`shoal doctor --gpus`: claims each free GPU of this node, and checks that a job would get exactly that one."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ....client.client import Client
from ... import output
from ...output import Answer, TableRow

# Limit in seconds for a runtime to start. Without the persistence daemon, that takes several seconds for each card.
_RUNTIME_SECONDS = 60.0
_RUNTIMES = {"nvidia": "CUDA", "amd": "HIP"}
_SHOWN = ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
_LABELS = ("os", "kernel", "arch", "container", "nvidia_driver", "gpu_error")
_OK, _PROBLEM, _SKIPPED = "ok", "problem", "skipped"
# CUDA's "unknown error", as `gpu_runtime` words it. After a suspend it comes from the kernel module nvidia_uvm.
_UNKNOWN_ERROR = "failed with error 999"
_RELOAD_UVM = (
    "CUDA often fails with error 999 after a suspend. Stop the programs that use CUDA, and run"
    " sudo rmmod nvidia_uvm && sudo modprobe nvidia_uvm. If that does not help, reboot the machine"
)
_STILL_GRANTED = (
    "shoal still grants a GPU that has failed this check. To keep work off the node, run sudo shoal cordon;"
    " to withhold only that GPU, add it to the setting reserve.gpus"
)
_COLUMNS: tuple[output.Column, ...] = (
    ("GPU", lambda row: row["index"]),
    ("MODEL", lambda row: row["model"] or "-"),
    ("STATE", lambda row: row["level"]),
    ("FOUND", lambda row: row["what"]),
)


def trial(shoal: Client) -> Answer:
    """Returns the facts of the machine, and a finding for each of its GPUs."""
    node = shoal.show()
    machine = {"shoal": shoal.status()["version"]} | {key: node.labels[key] for key in _LABELS if node.get(key)}
    rows: list[TableRow] = [
        {"index": gpu["index"], "id": gpu["id"], "model": gpu["model"], "variables": {}, **_tried(shoal, gpu)}
        for gpu in shoal.call("gpus", {"node": node.node_id})["gpus"]
    ]
    is_well = "gpu_error" not in machine and all(row["level"] != _PROBLEM for row in rows)
    return {"well": is_well, "machine": machine, "gpus": rows}


def write_report(answer: Answer) -> None:
    output.write(output.printable(", ".join(f"{key} {value}" for key, value in answer["machine"].items())))
    if not answer["gpus"]:
        output.write("this node offers no GPU; shoal doctor and shoal detect --explain may say why")
        return
    output.write_table(answer["gpus"], _COLUMNS)
    for todo in {row["todo"] for row in answer["gpus"] if "todo" in row}:
        output.write(f"\nwhat to do\n  {todo}")
    if any(row["level"] == _PROBLEM and row["variables"] for row in answer["gpus"]):  # a faulty GPU got no claim
        output.warn(_STILL_GRANTED)


def _tried(shoal: Client, gpu: TableRow) -> dict[str, Any]:
    if gpu.get("fault"):
        return {"level": _PROBLEM, "what": gpu["fault"]}
    if gpu["vendor"] not in _RUNTIMES:
        return {"level": _SKIPPED, "what": "only GPUs of NVIDIA and AMD can be tried"}
    if gpu["state"] != "free":
        return {"level": _SKIPPED, "what": f"it is {gpu['state']}"}
    with shoal.hold(f"doctor-{secrets.token_hex(4)}", gpus=[gpu["index"]], note="shoal doctor --gpus") as claim:
        if not claim.granted:
            return {"level": _SKIPPED, "what": f"it was not granted: {claim.reason}"}
        environment = claim.environ()
        level, what = _judged(gpu, _ask_runtime(gpu["vendor"], environment))
    variables = {name: environment[name] for name in _SHOWN if environment.get(name)}
    under = " ".join(f"{name}={value}" for name, value in variables.items())
    finding = {"level": level, "what": f"{what}, with {under}", "variables": variables}
    if gpu["vendor"] == "nvidia" and _UNKNOWN_ERROR in what:
        finding["todo"] = _RELOAD_UVM
    return finding


def _ask_runtime(vendor: str, environment: Mapping[str, str]) -> Answer:
    command = [sys.executable, "-I", os.fspath(Path(__file__).with_name("gpu_runtime.py")), vendor]
    child = subprocess.Popen(  # noqa: S603 - this interpreter
        command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, errors="replace"
    )
    try:
        said, _ = child.communicate(timeout=_RUNTIME_SECONDS)
        return json.loads(said)
    except subprocess.TimeoutExpired:
        return {"error": f"no answer within {_RUNTIME_SECONDS:.0f} s"}
    except ValueError:
        return {"error": f"it crashed with status {child.returncode}"}
    finally:
        child.kill()  # without waiting: a process that hangs in a driver may never end


def _judged(gpu: TableRow, seen: Answer) -> tuple[str, str]:
    runtime = _RUNTIMES[gpu["vendor"]]
    if "missing" in seen:
        # libcuda is a part of the driver. HIP is not: PyTorch and ollama bring their own.
        return _SKIPPED if runtime == "HIP" else _PROBLEM, f"{seen['missing']} cannot be loaded"
    if "error" in seen:
        return _PROBLEM, f"{runtime}: {seen['error']}"
    devices = seen["devices"]
    if len(devices) == 1 and _is_same(gpu["id"], devices[0]):
        return _OK, f"{runtime} sees only this GPU and opens it"
    if len(devices) == 1 and not devices[0]["uuid"] and gpu["id"].startswith(("GPU-", "MIG-")):
        return _SKIPPED, f"{runtime} sees one GPU, at {devices[0]['address']}, but does not tell its uuid"
    names = ", ".join(f"{each['uuid'] or '?'} at {each['address']}" for each in devices)
    return _PROBLEM, f"{runtime} should see only {gpu['id']}, but sees {names or 'no GPU'}"


def _is_same(identity: str, device: Mapping[str, Any]) -> bool:
    if identity.startswith(("GPU-", "MIG-")):
        return identity[4:].lower() == (device["uuid"] or "").lower()
    # The identity is a PCI address. AMD's partitions differ in its last digit. A Jetson's GPU has neither.
    return ":" not in identity or identity.rpartition(".")[0] == device["address"].rpartition(".")[0]
