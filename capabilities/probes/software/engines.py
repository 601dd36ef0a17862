"""Detects inference engines and their loaded models: ollama by its API, llama-server by its process."""

import datetime as dt
import re
from collections.abc import Iterator, Mapping
from typing import cast

from ..access.findings import Findings, FoundModel
from ..access.http import HttpAnswer
from ..access.machine import Facades, is_linux
from ..access.reader import MIB, ProbeFiles, Reader
from .owners import is_trusted_process, is_trusted_server

OLLAMA_PORT = 11434
LLAMA_SERVER_PORT = 8080
LLAMA_MODELS = f"http://127.0.0.1:{LLAMA_SERVER_PORT}/v1/models"
# Addresses that mean all interfaces -> the loopback address to ask.
EVERYWHERE = {"0.0.0.0": "127.0.0.1", "::": "[::1]", "[::]": "[::1]", "": "127.0.0.1"}  # noqa: S104 - read, not bound
OLLAMA_UNITS = ("/etc/systemd/system/ollama.service.d", "/etc/systemd/system", "/lib/systemd/system")
# Limit of loaded models; no machine has more.
MODELS = 64

_NAME = re.compile(r"[\w .:/@+\-]{1,128}")


def probe(reader: Reader, facades: Facades) -> Findings:
    """Returns the facts about engines, and all loaded models."""
    findings = Findings("engines")
    files = ProbeFiles(reader, findings)
    known = _ollama(files, facades)
    if is_linux(facades):
        _llama_server(files, facades)
    if known:
        names = sorted({model.name for model in findings.models})
        findings.engine("models_resident", joined_names(names), "engines")
    return findings


def joined_names(names: list[str]) -> str:
    """Joins the names with commas, and stops before the result exceeds the 256 bytes of a label value."""
    kept = ""
    for name in names:
        longer = f"{kept},{name}" if kept else name
        if len(longer.encode()) > 256:
            break
        kept = longer
    return kept


def ollama_version(files: ProbeFiles, facades: Facades) -> tuple[str, str] | None:
    """Returns the version of a running, trusted ollama server and its source. An unversioned build gives ""."""
    url = f"{ollama_address(files, facades)}/api/version"
    version = _version_answer(facades, url)
    if version is None or not is_trusted_server(files, facades, url, "ollama"):
        return None
    return version, f"GET {url}"


def ollama_address(files: ProbeFiles, facades: Facades) -> str:
    """Returns ollama's `http://host:port`, by OLLAMA_HOST of this process, ollama's process or its systemd unit."""
    value = facades.environment("OLLAMA_HOST") or _host_of_process(files, facades) or _host_of_unit(files) or ""
    return address_of(value)


def address_of(value: str) -> str:
    """Parses OLLAMA_HOST: `host`, `host:port`, `:port` or `[v6]:port`, with or without a scheme."""
    text = re.sub(r"^https?://", "", value.strip().strip("\"'")).split("/")[0]
    match = re.fullmatch(r"(\[[0-9a-fA-F:.]+\]|[^:\[\]]*)(?::([0-9]{1,5}))?", text)
    if match is None:
        bare = re.fullmatch(r"[0-9a-fA-F:]+", text)
        host, port = (f"[{text}]", None) if bare is not None else ("127.0.0.1", None)
    else:
        host, port = match[1], match[2]
    number = int(port) if port and 0 < int(port) < 65536 else OLLAMA_PORT
    if not re.fullmatch(r"[\w.\-]*|\[[0-9a-fA-F:.]+\]", host):
        host = ""
    return f"http://{EVERYWHERE.get(host, host)}:{number}"


def _version_answer(facades: Facades, url: str) -> str | None:
    """Returns the server's version, "" for ollama without one; None when no local server answers."""
    answer = _answer(facades, url)
    version = field(answer.json, "version") if answer is not None and answer.status == 200 and answer.local else None
    if not isinstance(version, str):
        return None
    return "" if version.strip() in ("", "0.0.0") else version.strip()


def _answer(facades: Facades, url: str) -> HttpAnswer | None:
    try:
        return facades.http(url)
    except (OSError, ValueError):
        return None


def _ollama(files: ProbeFiles, facades: Facades) -> bool:
    """Sets the facts about ollama. Returns True if its loaded models are known."""
    address = ollama_address(files, facades)
    running = _version_answer(facades, f"{address}/api/version") is not None
    running = running and is_trusted_server(files, facades, address, "ollama")
    files.findings.engine("ollama_running", running, f"GET {address}/api/version")
    if not running:
        return True
    answer = _answer(facades, f"{address}/api/ps")
    models = field(answer.json, "models") if answer is not None and answer.status == 200 else None
    if answer is not None and answer.status == 200 and models is None and isinstance(answer.json, dict):
        models = []
    if not isinstance(models, list):
        files.findings.warn(f"GET {address}/api/ps", "no list of loaded models")
        return False
    for model in cast("list[object]", models)[:MODELS]:
        name = field(model, "name") or field(model, "model")
        if isinstance(name, str) and _NAME.fullmatch(name):
            size = field(model, "size_vram")
            files.findings.models.append(
                FoundModel(
                    name=name,
                    engine="ollama",
                    vram_mb=size // MIB if type(size) is int and 0 <= size < 2**60 else None,
                    expires=_seconds(field(model, "expires_at")),
                )
            )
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


def _llama_server(files: ProbeFiles, facades: Facades) -> None:
    """Sets the facts about llama-server: the port of the first process, the models of all."""
    source = "/proc/*/cmdline"
    port: int | None = None
    running = False
    for pid, arguments in _processes(files, "llama-server"):
        if not is_trusted_process(files, facades, pid, "llama-server"):
            continue
        environ = _environ(files, pid)
        if not running:
            running = True
            port = _port(_option(arguments, "--port"), environ.get("LLAMA_ARG_PORT"))
        name = model_name(arguments, environ)
        if name is not None and len(files.findings.models) < MODELS:
            files.findings.models.append(FoundModel(name=name, engine="llama-server", vram_mb=None, expires=None))
    if not running and _llama_server_answers(files, facades):
        running, port, source = True, LLAMA_SERVER_PORT, f"GET {LLAMA_MODELS}"
    files.findings.engine("llama_server_running", running, source)
    files.findings.engine("llama_server_port", port, source)


def _llama_server_answers(files: ProbeFiles, facades: Facades) -> bool:
    """Returns True if a llama-server answers at its default port, for example from another container."""
    answer = _answer(facades, LLAMA_MODELS)
    models = field(answer.json, "data") if answer is not None and answer.status == 200 and answer.local else None
    if not isinstance(models, list) or not is_trusted_server(files, facades, LLAMA_MODELS, "llama-server"):
        return False
    own = [model for model in cast("list[object]", models)[:MODELS] if field(model, "owned_by") == "llamacpp"]
    for model in own:
        path = field(model, "id")
        name = model_name(["", "--model", path], {}) if isinstance(path, str) else None
        if name is not None:
            files.findings.models.append(FoundModel(name=name, engine="llama-server"))
    return bool(own)


def _port(option: str | None, variable: str | None) -> int | None:
    """Returns the port from the command line or environment, else the default; None when invalid."""
    text = option if option is not None else variable
    if text is None:
        return LLAMA_SERVER_PORT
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


def _processes(files: ProbeFiles, name: str) -> Iterator[tuple[str, list[str]]]:
    """Yields (pid, arguments) of each process with this name. Zombies have no arguments and are skipped."""
    for pid in files.listing("/proc") or ():
        if not pid.isdecimal() or _quiet(files, f"/proc/{pid}/comm").strip() != name:
            continue
        arguments = _quiet(files, f"/proc/{pid}/cmdline").removesuffix("\0").split("\0")
        if arguments[0]:
            yield pid, arguments


def _environ(files: ProbeFiles, pid: str) -> dict[str, str]:
    entries = (entry.partition("=") for entry in _quiet(files, f"/proc/{pid}/environ").split("\0"))
    return {name: value for name, _, value in entries if name}


def _quiet(files: ProbeFiles, path: str) -> str:
    """Reads a file under /proc/PID; returns "" without a warning if the process has ended or access is denied."""
    return files.text(path, quiet=range(1, 256)) or ""


def _host_of_process(files: ProbeFiles, facades: Facades) -> str | None:
    for pid, arguments in _processes(files, "ollama"):
        if "serve" in arguments and is_trusted_process(files, facades, pid, "ollama"):
            return _environ(files, pid).get("OLLAMA_HOST")
    return None


def _host_of_unit(files: ProbeFiles) -> str | None:
    """Returns the address from ollama's unit. The last setting counts; drop-ins override the unit."""
    drop_ins = [f"{OLLAMA_UNITS[0]}/{name}" for name in files.listing(OLLAMA_UNITS[0]) or () if name.endswith(".conf")]
    for path in (*reversed(drop_ins), *(f"{directory}/ollama.service" for directory in OLLAMA_UNITS[1:])):
        found = re.findall(r"^Environment=.*?\bOLLAMA_HOST=([^\s\"']+)", files.text(path) or "", re.MULTILINE)
        if found:
            return found[-1]
    return None


def field(value: object, name: str) -> object:
    """Returns a member of a JSON object; None when there is none."""
    return cast("Mapping[str, object]", value).get(name) if isinstance(value, Mapping) else None
