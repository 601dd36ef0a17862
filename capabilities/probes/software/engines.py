"""Detects inference engines and their loaded models: ollama by its API, llama-server by its process.

`survey` runs it as a probe; `tools` uses it to ask servers for their versions.
"""

import datetime as dt
import re
from collections.abc import Iterator, Mapping
from typing import cast

from ...values.engines import ResidentModel
from ...values.values import STR_BYTES
from ..access.probe import ANY_ERROR, ProbeRun
from ..access.reader import MIB
from .owners import is_trusted_process, is_trusted_server

OLLAMA_PORT = 11434
LLAMA_SERVER_PORT = 8080
LLAMA_MODELS = f"http://127.0.0.1:{LLAMA_SERVER_PORT}/v1/models"
# Addresses that mean all interfaces -> the loopback address to ask.
EVERYWHERE = {"0.0.0.0": "127.0.0.1", "::": "[::1]", "[::]": "[::1]", "": "127.0.0.1"}  # noqa: S104 - read, not bound
OLLAMA_UNITS = ("/etc/systemd/system/ollama.service.d", "/etc/systemd/system", "/lib/systemd/system")
# Limit of loaded models that are read from an engine, so that a faulty server cannot report an endless list.
MODELS = 64

_NAME = re.compile(r"[\w .:/@+\-]{1,128}")


def detect(probe: ProbeRun) -> None:
    """Sets the facts about engines, and adds all loaded models."""
    known = _ollama(probe)
    if probe.on_linux:
        _llama_server(probe)
    if known:
        names = sorted({model.name for model in probe.models})
        probe.engine("models_resident", joined_names(names), "engines")


def joined_names(names: list[str]) -> str:
    """Joins the names with commas, and stops before the result exceeds the 256 bytes of a label value."""
    joined = ""
    for name in names:
        longer = f"{joined},{name}" if joined else name
        if len(longer.encode()) > STR_BYTES:
            break
        joined = longer
    return joined


def ollama_version(probe: ProbeRun) -> tuple[str, str] | None:
    """Returns the version of a running, trusted ollama server and its source."""
    address = _ollama_address(probe)
    version = _server_version(probe, address)
    return None if version is None else (version, f"GET {address}/api/version")


def _ollama_address(probe: ProbeRun) -> str:
    """Returns ollama's `http://host:port`, by OLLAMA_HOST of this process, ollama's process or its systemd unit."""
    value = probe.facades.environment("OLLAMA_HOST") or _host_of_process(probe) or _host_of_unit(probe) or ""
    return address_of(value)


def address_of(value: str) -> str:
    """Parses OLLAMA_HOST: `host`, `host:port`, `:port` or `[v6]:port`, with or without a scheme."""
    text = re.sub(r"^https?://", "", value.strip().strip("\"'")).split("/")[0]
    match = re.fullmatch(r"(\[[0-9a-fA-F:.]+\]|[^:\[\]]*)(?::([0-9]{1,5}))?", text)
    # Without a match, the text may be an IPv6 address without brackets.
    bare = f"[{text}]" if re.fullmatch(r"[0-9a-fA-F:]+", text) else ""
    host, port = match.groups("") if match else (bare, "")
    if not re.fullmatch(r"[\w.\-]*|\[[0-9a-fA-F:.]+\]", host):
        host = ""
    return f"http://{EVERYWHERE.get(host, host)}:{_port(port) or OLLAMA_PORT}"


def _server_version(probe: ProbeRun, address: str) -> str | None:
    """Returns ollama's version, which may be ""; None when no trusted server answers at this address."""
    version = field(get_json(probe, f"{address}/api/version"), "version")
    if not isinstance(version, str) or not is_trusted_server(probe, address, "ollama"):
        return None
    return version.strip()


def get_json(probe: ProbeRun, url: str) -> object | None:
    """Returns the JSON object that a process of this machine answers with status 200; otherwise None."""
    try:
        answer = probe.facades.http(url)
    except (OSError, ValueError):
        return None
    is_object = isinstance(answer.json, dict)
    return answer.json if answer.status == 200 and answer.local and is_object else None


def _ollama(probe: ProbeRun) -> bool:
    """Sets the facts about ollama. Returns True if its loaded models are known."""
    address = _ollama_address(probe)
    running = _server_version(probe, address) is not None
    probe.engine("ollama_running", running, f"GET {address}/api/version")
    if not running:
        return True
    answer = get_json(probe, f"{address}/api/ps")
    if answer is None or not isinstance(field(answer, "models"), list | None):
        probe.warn(f"GET {address}/api/ps", "ollama did not answer with a list of its loaded models")
        return False
    for model in items(answer, "models")[:MODELS]:
        name, size = field(model, "name") or field(model, "model"), field(model, "size_vram")
        if isinstance(name, str) and _NAME.fullmatch(name):
            vram_mb = size // MIB if type(size) is int and 0 <= size < 2**60 else None
            expires_at = _seconds(field(model, "expires_at"))
            probe.models.append(ResidentModel(name=name, engine="ollama", vram_mb=vram_mb, expires_at=expires_at))
    return True


def _seconds(moment: object) -> int | None:
    """Parses an ISO time to seconds since 1970; None for "never", which ollama writes as a distant year."""
    if not isinstance(moment, str):
        return None
    try:
        seconds = dt.datetime.fromisoformat(moment).timestamp()
    except (ValueError, OverflowError):
        return None
    return int(seconds) if 0 < seconds < 2**33 else None


def _llama_server(probe: ProbeRun) -> None:
    """Sets the facts about llama-server: the port of the first process, the models of all."""
    source = "/proc/*/cmdline"
    port: int | None = None
    running = False
    for pid, arguments in _processes(probe, "llama-server"):
        if not is_trusted_process(probe, pid, "llama-server"):
            continue
        environ = _environ(probe, pid)
        if not running:
            running = True
            option = _option(arguments, "--port")
            port = _port(environ.get("LLAMA_ARG_PORT", str(LLAMA_SERVER_PORT)) if option is None else option)
        name = model_name(arguments, environ)
        if name is not None and len(probe.models) < MODELS:
            probe.models.append(ResidentModel(name=name, engine="llama-server"))
    if not running and _llama_server_answers(probe):
        running, port, source = True, LLAMA_SERVER_PORT, f"GET {LLAMA_MODELS}"
    probe.engine("llama_server_running", running, source)
    probe.engine("llama_server_port", port, source)


def _llama_server_answers(probe: ProbeRun) -> bool:
    """Returns True if a llama-server answers at its default port, for example from another container."""
    answer = get_json(probe, LLAMA_MODELS)
    if not isinstance(field(answer, "data"), list) or not is_trusted_server(probe, LLAMA_MODELS, "llama-server"):
        return False
    own = [model for model in items(answer, "data")[:MODELS] if field(model, "owned_by") == "llamacpp"]
    for model in own:
        path = field(model, "id")
        name = model_name(["", "--model", path], {}) if isinstance(path, str) else None
        if name is not None:
            probe.models.append(ResidentModel(name=name, engine="llama-server"))
    return bool(own)


def _port(text: str) -> int | None:
    return int(text) if re.fullmatch(r"[0-9]{1,5}", text) and 0 < int(text) < 65536 else None


def model_name(arguments: list[str], environ: Mapping[str, str]) -> str | None:
    """Returns the model of a llama-server: its alias, else the file name without suffix and part number."""
    alias = _option(arguments, "--alias", "-a") or environ.get("LLAMA_ARG_ALIAS")
    if alias is None:
        repository = _option(arguments, "--hf-repo", "-hf", "-hfr") or environ.get("LLAMA_ARG_HF_REPO")
        path = _option(arguments, "--model", "-m") or environ.get("LLAMA_ARG_MODEL") or repository
        if path is None:
            return None
        alias = path if path == repository else path.rstrip("/").rpartition("/")[2]
        alias = re.sub(r"(-[0-9]{5}-of-[0-9]{5})?\.gguf$", "", alias)
    return alias if _NAME.fullmatch(alias) else None


def _option(arguments: list[str], *names: str) -> str | None:
    for index, argument in enumerate(arguments):
        name, separator, value = argument.partition("=")
        if name not in names:
            continue
        if separator:
            return value
        if index + 1 < len(arguments):
            return arguments[index + 1]
    return None


def _processes(probe: ProbeRun, name: str) -> Iterator[tuple[str, list[str]]]:
    """Yields (pid, arguments) of each process with this name. Zombies have no arguments and are skipped."""
    for pid in probe.listing("/proc") or ():
        if not pid.isdecimal() or _process_file(probe, f"/proc/{pid}/comm").strip() != name:
            continue
        arguments = _process_file(probe, f"/proc/{pid}/cmdline").removesuffix("\0").split("\0")
        if arguments[0]:
            yield pid, arguments


def _environ(probe: ProbeRun, pid: str) -> dict[str, str]:
    entries = (entry.partition("=") for entry in _process_file(probe, f"/proc/{pid}/environ").split("\0"))
    return {name: value for name, _, value in entries if name}


def _process_file(probe: ProbeRun, path: str) -> str:
    """Reads a file under /proc/PID; returns "" without a warning if the process has ended or access is denied."""
    return probe.text(path, quiet=ANY_ERROR) or ""


def _host_of_process(probe: ProbeRun) -> str | None:
    for pid, arguments in _processes(probe, "ollama"):
        if "serve" in arguments and is_trusted_process(probe, pid, "ollama"):
            return _environ(probe, pid).get("OLLAMA_HOST")
    return None


def _host_of_unit(probe: ProbeRun) -> str | None:
    """Returns the address from ollama's unit. The last setting wins; drop-ins override the unit."""
    drop_ins = [f"{OLLAMA_UNITS[0]}/{name}" for name in probe.listing(OLLAMA_UNITS[0]) or () if name.endswith(".conf")]
    for path in (*reversed(drop_ins), *(f"{directory}/ollama.service" for directory in OLLAMA_UNITS[1:])):
        values = re.findall(r"^Environment=.*?\bOLLAMA_HOST=([^\s\"']+)", probe.text(path) or "", re.MULTILINE)
        if values:
            return values[-1]
    return None


def field(value: object, name: str) -> object:
    """Returns a member of a JSON object; None when there is none."""
    return cast("Mapping[str, object]", value).get(name) if isinstance(value, Mapping) else None


def items(value: object, name: str) -> list[object]:
    """Returns a member of a JSON object that is a list; empty when there is none."""
    member = field(value, name)
    return cast("list[object]", member) if isinstance(member, list) else []
