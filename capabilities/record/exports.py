"""Converts the record to formats of other systems. The conversions lose information, and cannot be reversed.

Each format has its own syntax and limits. Labels that do not fit are changed or left out, and listed in
`Exported.lossy`. Keys get the prefix `shoal`, to avoid conflicts with labels of those systems.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping

import attrs

from ..values.devices import DeviceGroup
from ..values.labels import PREFIX
from ..values.values import CapValue
from .record import NodeCapabilities

# Limits of Kubernetes for names and values of labels, and for the prefix before the slash.
KUBERNETES_CHARACTERS = 63
KUBERNETES_PREFIX_CHARACTERS = 253
# Limit of a feature file in node-feature-discovery.
FEATURE_FILE_BYTES = 64 * 1024
# Formats that include the devices.
WITH_DEVICES = frozenset({"slurm", "prometheus"})

_DNS = re.compile(r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?(?:\.[a-z0-9](?:[a-z0-9-]*[a-z0-9])?)*")


@attrs.frozen
class Exported:
    """Result of an export. `lossy`: keys of the labels that were changed or omitted, and `devices` if omitted."""

    text: str
    lossy: tuple[str, ...]


def export(record: NodeCapabilities, form: str, vitals: Mapping[str, CapValue] | None = None) -> Exported:
    """Exports the record in one of the `FORMS`. Only prometheus includes the `vitals`.

    Raises:
        KeyError: there is no such format.
    """
    exported = FORMS[form](record, vitals or {})
    if record.devices and form not in WITH_DEVICES:
        return attrs.evolve(exported, lossy=(*exported.lossy, "devices"))
    return exported


def _nfd(record: NodeCapabilities, _vitals: Mapping[str, CapValue]) -> Exported:
    """Exports a feature file for node-feature-discovery."""
    lines = ["# exported by shoal; not a complete record"]
    size = len(lines[0]) + 1
    lossy: list[str] = []
    for key, line, whole in _kubernetes_pairs(record):
        if line is None or size + len(line) + 1 > FEATURE_FILE_BYTES:
            lossy.append(key)
            continue
        size += len(line) + 1
        lines.append(line)
        if not whole:
            lossy.append(key)
    return Exported("\n".join(lines) + "\n", tuple(lossy))


def _kubernetes(record: NodeCapabilities, _vitals: Mapping[str, CapValue]) -> Exported:
    """Exports arguments of `kubectl label node NAME`, one on a line."""
    pairs = list(_kubernetes_pairs(record))
    text = "".join(f"{pair}\n" for _, pair, _ in pairs if pair is not None)
    return Exported(text, tuple(key for key, _, whole in pairs if not whole))


def _ray(record: NodeCapabilities, _vitals: Mapping[str, CapValue]) -> Exported:
    """Exports the argument of `ray start --labels`. Ray uses the label syntax of Kubernetes."""
    pairs = list(_kubernetes_pairs(record))
    kept = {key: pair for key, pair, _ in pairs if pair is not None and not pair.endswith("=")}
    lossy = tuple(key for key, _, whole in pairs if not whole or key not in kept)
    return Exported(",".join(kept.values()) + "\n", lossy)


def _kubernetes_pairs(record: NodeCapabilities) -> Iterator[tuple[str, str | None, bool]]:
    """Yields (key, `name=value` for Kubernetes, True if nothing was lost) for each label.

    If two keys map to the same name, the second key gets None instead of `name=value`.
    """
    seen: set[str] = set()
    for key, value in record.labels.items():
        name = kubernetes_name(key)
        plain = _plain(value)
        fitted = kubernetes_value(plain)
        if name in seen:
            yield key, None, False
            continue
        seen.add(name)
        yield key, f"{name}={fitted}", fitted == plain and name.endswith(key)


def kubernetes_name(key: str) -> str:
    """Returns a qualified name: `shoal/key`, or the key with its own prefix if that is valid."""
    prefix, slash, rest = key.rpartition("/")
    if not slash or len(prefix) > KUBERNETES_PREFIX_CHARACTERS or _DNS.fullmatch(prefix) is None:
        prefix, rest = PREFIX, key
    return f"{prefix}/{kubernetes_value(rest) or 'label'}"


def kubernetes_value(text: str) -> str:
    """Returns a valid label value: at most 63 letters, digits, `-`, `_` and `.`. May be ""."""
    return re.sub(r"[^A-Za-z0-9_.-]+", "-", text)[:KUBERNETES_CHARACTERS].strip("-_.")


def _nomad(record: NodeCapabilities, _vitals: Mapping[str, CapValue]) -> Exported:
    """Exports a client configuration in HCL, with strings as values. Jobs use `${meta.shoal_cpu_count}`."""
    names: dict[str, str] = {}
    lossy: list[str] = []
    for key, value in record.labels.items():
        name = f"{PREFIX}_{_identifier(key)}"
        plain = _plain(value)
        if name in names or "${" in plain or "%{" in plain:
            lossy.append(key)
            continue
        names[name] = plain
        if not name.endswith(key):
            lossy.append(key)
    lines = [f"    {name} = {_quoted(value)}" for name, value in names.items()]
    return Exported("\n".join(["client {", "  meta {", *lines, "  }", "}"]) + "\n", tuple(lossy))


def _slurm(record: NodeCapabilities, _vitals: Mapping[str, CapValue]) -> Exported:
    """Exports a node's line of slurm.conf: sizes, GPUs as generic resources, other labels as features."""
    name = _word(_plain(record.get("hostname", "localhost") or "localhost"))
    features, lossy = _slurm_features(record)
    fields = [f"NodeName={name}", *_slurm_sizes(record)]
    fields += [
        f"{field}={','.join(values)}"
        for field, values in (("Gres", _slurm_resources(record)), ("Features", features))
        if values
    ]
    return Exported(" ".join(fields) + "\n", tuple(lossy))


def _slurm_sizes(record: NodeCapabilities) -> Iterator[str]:
    """Yields Slurm's CPU and memory fields.

    Sockets, cores and threads are included only if their product equals the number of CPUs, as Slurm requires.
    """
    sockets, cores, cpus = (_int(record, key) for key in ("cpu_sockets", "cpu_physical", "cpu_count"))
    if cpus is not None:
        yield f"CPUs={cpus}"
    if sockets and cores and cpus and cores % sockets == 0 and cpus % cores == 0:
        yield from (f"Sockets={sockets}", f"CoresPerSocket={cores // sockets}", f"ThreadsPerCore={cpus // cores}")
    memory = _int(record, "ram_limit_mb") or _int(record, "ram_mb")
    if memory is not None:
        yield f"RealMemory={memory}"


def _slurm_features(record: NodeCapabilities) -> tuple[list[str], list[str]]:
    """Returns the labels as features, and the keys of those that had to be changed."""
    features: list[str] = []
    lossy: list[str] = []
    for key, value in record.labels.items():
        if key in SLURM_FIELDS or value is False:
            continue
        name, text = _word(key), _word(_plain(value))
        features.append(name if value is True else f"{name}={text}")
        if name != key or text != _plain(value):
            lossy.append(key)
    return features, lossy


SLURM_FIELDS = frozenset({"hostname", "cpu_sockets", "cpu_physical", "cpu_count", "ram_limit_mb", "ram_mb"})


def _slurm_resources(record: NodeCapabilities) -> list[str]:
    """Returns Slurm's Gres entries, `gpu:MODEL:COUNT`. Slurm locates the GPUs itself."""
    counts: Counter[str] = Counter()
    for group in record.devices:
        if group.kind == "gpu":
            counts[f"gpu:{_word(group.model)}" if group.model else "gpu"] += group.count
    return [f"{resource}:{count}" for resource, count in sorted(counts.items())]


def _htcondor(record: NodeCapabilities, _vitals: Mapping[str, CapValue]) -> Exported:
    """Exports attributes of a machine ClassAd, as a startd cron hook prints them. Their names ignore case."""
    lines: list[str] = []
    lossy: list[str] = []
    seen: set[str] = set()
    for key, value in record.labels.items():
        name = f"Shoal_{_identifier(key)}"
        if name.lower() in seen:
            lossy.append(key)
            continue
        seen.add(name.lower())
        text = _quoted(value) if isinstance(value, str) else _plain(value)
        lines.append(f"{name} = {text}")
        if not name.endswith(key):
            lossy.append(key)
    return Exported("".join(line + "\n" for line in lines), tuple(lossy))


def _prometheus(record: NodeCapabilities, vitals: Mapping[str, CapValue]) -> Exported:
    """Exports Prometheus text for a textfile collector: numbers as gauges, texts as labels of an info metric."""
    numbers = [(key, value) for key, value in record.labels.items() if not isinstance(value, str)]
    texts = [(key, value) for key, value in record.labels.items() if isinstance(value, str)]
    current = [(key, value) for key, value in sorted(vitals.items()) if not isinstance(value, str)]
    lines = [
        *_family("shoal_capability", "Value of an Int or Bool capability label (true is 1)."),
        *(f"shoal_capability{_tags({'label': key})} {int(value)}" for key, value in numbers),
        *_family("shoal_capability_info", "Text of a capability label."),
        *(f"shoal_capability_info{_tags({'label': key, 'value': value})} 1" for key, value in texts),
        *_family("shoal_devices", "Identical accelerators."),
        *(f"shoal_devices{_tags(_device_tags(group))} {group.count}" for group in record.devices),
        *_family("shoal_vital", "What changes: memory, load, pressure, temperature, power."),
        *(f"shoal_vital{_tags({'vital': key})} {int(value)}" for key, value in current),
    ]
    return Exported("\n".join(lines) + "\n", ())


def _family(name: str, meaning: str) -> tuple[str, str]:
    return f"# HELP {name} {meaning}", f"# TYPE {name} gauge"


def _device_tags(group: DeviceGroup) -> dict[str, str]:
    # Omit `memory_mb` if it equals `vram_mb`: the redundant label would only create another time series.
    hidden = {"memory_mb"} if group.memory_mb == group.vram_mb else set[str]()
    facts = {name: _plain(value) for name, value in group.facts.items() if name not in hidden}
    return {"kind": group.kind, **facts}


def _tags(tags: Mapping[str, str]) -> str:
    return "{" + ",".join(f'{name}="{_escaped(value)}"' for name, value in tags.items()) + "}"


def _escaped(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def _plain(value: CapValue) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _int(record: NodeCapabilities, key: str) -> int | None:
    value = record.get(key)
    return value if type(value) is int else None


def _identifier(key: str) -> str:
    """Returns the key with only letters, digits and underscores, as ClassAds and HCL require."""
    return re.sub(r"[^A-Za-z0-9_]", "_", key)


def _word(text: str) -> str:
    """Returns the text with only letters, digits, `.`, `_` and `-`. Other characters have a meaning in slurm.conf."""
    return re.sub(r"[^A-Za-z0-9_.-]+", "-", text).strip("-") or "unknown"


def _quoted(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + "".join(letter if letter.isprintable() else " " for letter in escaped) + '"'


FORMS: Mapping[str, Callable[[NodeCapabilities, Mapping[str, CapValue]], Exported]] = {
    "nfd": _nfd,
    "k8s-labels": _kubernetes,
    "nomad-meta": _nomad,
    "ray-labels": _ray,
    "slurm": _slurm,
    "htcondor": _htcondor,
    "prometheus": _prometheus,
}
