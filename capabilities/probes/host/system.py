"""Detects the CPU architecture, operating system, host name, kernel version and Linux distribution."""

import re
import shlex

from ...values.synonyms import ARCHITECTURES
from ..access.probe import ProbeRun

SYSTEMS = {"Linux": "linux", "Darwin": "darwin", "Windows": "windows", "FreeBSD": "freebsd"}

# Maximum number of characters of a file such as os-release to parse, to bound the time. A real file has about 1 KB.
MAX_PARSED_CHARACTERS = 32 * 1024

# The kernel's host name before anybody sets one.
UNSET_HOSTNAME = "(none)"

KERNEL_RELEASE = "/proc/sys/kernel/osrelease"
OS_RELEASE = ("/etc/os-release", "/usr/lib/os-release")

_RELEASE = re.compile(r"v?([0-9]{1,6})(?:\.([0-9]{1,6}))?", re.ASCII)


def detect_operating_system(probe: ProbeRun) -> None:
    """Detects the architecture, operating system, host name, kernel and distribution, and sets their labels.

    The labels `arch` and `os` are always set.
    """
    uname = probe.facades.uname()
    probe.set_label("arch", normalise_arch(uname.machine), "uname")
    probe.set_label("os", SYSTEMS.get(uname.sysname, uname.sysname.lower() or "linux"), "uname")
    if probe.on_linux:
        _set_label_from_file(probe, "hostname", "/proc/sys/kernel/hostname", uname.nodename)
        _set_label_from_file(probe, "kernel", KERNEL_RELEASE, uname.release)
        _set_distro_labels(probe)
    else:
        probe.set_label("hostname", uname.nodename, "uname")
        probe.set_label("kernel", uname.release, "uname")
        probe.set_label("distro_version", probe.facades.other_system().get("distro_version"), "sysctl")
    _set_kernel_version_labels(probe)


def normalise_arch(machine: str) -> str:
    """Converts uname's machine name to the value of `arch`: `x86_64` is `amd64`.

    An unlisted name is returned in lower case; a malformed name gives `unknown`.
    """
    name = machine.strip().lower()
    return ARCHITECTURES.get(name, name) if re.fullmatch(r"[a-z0-9_.\-]{1,64}", name) else "unknown"


def _set_label_from_file(probe: ProbeRun, key: str, path: str, from_uname: str) -> None:
    """Sets the label `key` to the content of a one-line file, or to `from_uname` if the file is empty or unreadable.

    The label stays unset if the value is `UNSET_HOSTNAME`.
    """
    line = probe.read_line(path)
    value = line or from_uname
    probe.set_label(key, None if value == UNSET_HOSTNAME else value, path if line else "uname")


def _set_kernel_version_labels(probe: ProbeRun) -> None:
    """Sets the labels `kernel_major` and `kernel_minor` from the first two numbers of the kernel's version."""
    match = _RELEASE.match(str(probe.labels.get("kernel", "")))
    if match is not None:
        probe.set_label("kernel_major", int(match[1]), probe.sources["kernel"])
        if match[2] is not None:
            probe.set_label("kernel_minor", int(match[2]), probe.sources["kernel"])


def kernel_major_minor(probe: ProbeRun) -> tuple[int, int] | None:
    """Returns the kernel's version as (major, minor), such as (6, 8) for "6.8.0-45-generic".

    Returns None if unknown.
    """
    match = _RELEASE.match(probe.read_line(KERNEL_RELEASE) or probe.facades.uname().release)
    return (int(match[1]), int(match[2] or 0)) if match is not None else None


def _set_distro_labels(probe: ProbeRun) -> None:
    for path in OS_RELEASE:
        text = probe.read_text(path)
        if text is None:
            continue
        fields = parse_shell_variables(text)
        probe.set_label("distro", fields.get("ID", "").lower(), path)
        probe.set_label("distro_version", fields.get("VERSION_ID"), path)
        return


def parse_shell_variables(text: str) -> dict[str, str]:
    """Parses `NAME=value` lines with shell quoting. Comments and invalid lines are skipped."""
    fields: dict[str, str] = {}
    for line in text[:MAX_PARSED_CHARACTERS].splitlines():
        name, separator, value = line.strip().partition("=")
        if not separator or not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            continue
        try:
            fields[name] = "".join(shlex.split(value))
        except ValueError:
            continue
    return fields
