"""Detects architecture, operating system, host name, kernel and distribution."""

import re
import shlex

from ...values.foreign import ARCHITECTURES
from ..access.findings import Findings
from ..access.machine import Facades, is_linux
from ..access.reader import ProbeFiles, Reader

SYSTEMS = {"Linux": "linux", "Darwin": "darwin", "Windows": "windows", "FreeBSD": "freebsd"}

# Limit of characters that `shell_fields` parses; a file such as os-release has about 1 KB.
FIELDS_CHARACTERS = 32 * 1024

# The kernel's host name before anybody sets one.
UNSET = "(none)"

OS_RELEASE = ("/etc/os-release", "/usr/lib/os-release")

_RELEASE = re.compile(r"v?([0-9]{1,6})(?:\.([0-9]{1,6}))?", re.ASCII)


def probe(reader: Reader, facades: Facades) -> Findings:
    """Sets `arch` and `os` (always), `hostname`, `kernel*` and `distro*`."""
    findings = Findings("system")
    files = ProbeFiles(reader, findings)
    uname = facades.uname()
    findings.label("arch", architecture(uname.machine), "uname")
    findings.label("os", SYSTEMS.get(uname.sysname, uname.sysname.lower() or "linux"), "uname")
    if is_linux(facades):
        _named(files, "hostname", "/proc/sys/kernel/hostname", uname.nodename)
        _named(files, "kernel", "/proc/sys/kernel/osrelease", uname.release)
        _distribution(files)
    else:
        findings.label("hostname", uname.nodename, "uname")
        findings.label("kernel", uname.release, "uname")
        findings.label("distro_version", facades.foreign().get("distro_version"), "sysctl")
    _kernel_numbers(findings)
    return findings


def architecture(machine: str) -> str:
    """Converts uname's machine name to the value of `arch`: `x86_64` is `amd64`.

    An unlisted name is returned in lower case; a malformed name gives `unknown`.
    """
    known = ARCHITECTURES.get(machine) or ARCHITECTURES.get(machine.lower())
    if known is not None:
        return known
    plain = machine.strip().lower()
    return plain if re.fullmatch(r"[a-z0-9_.\-]{1,64}", plain) else "unknown"


def _named(files: ProbeFiles, key: str, path: str, otherwise: str) -> None:
    line = files.line(path)
    found = line or otherwise
    files.findings.label(key, None if found == UNSET else found, path if line else "uname")


def _kernel_numbers(findings: Findings) -> None:
    """Sets `kernel_major` and `kernel_minor` from the label `kernel`. The rest of a release has no common form."""
    match = _RELEASE.match(str(findings.labels.get("kernel", "")))
    if match is not None:
        findings.label("kernel_major", int(match[1]), findings.sources["kernel"])
        if match[2] is not None:
            findings.label("kernel_minor", int(match[2]), findings.sources["kernel"])


def release_numbers(files: ProbeFiles, facades: Facades) -> tuple[int, int] | None:
    """Returns major and minor number of the kernel's release; None when unknown."""
    match = _RELEASE.match(files.line("/proc/sys/kernel/osrelease") or facades.uname().release)
    return (int(match[1]), int(match[2] or 0)) if match is not None else None


def _distribution(files: ProbeFiles) -> None:
    for path in OS_RELEASE:
        text = files.text(path)
        if text is None:
            continue
        fields = shell_fields(text)
        files.findings.label("distro", fields.get("ID", "").lower(), path)
        files.findings.label("distro_version", fields.get("VERSION_ID"), path)
        return


def shell_fields(text: str) -> dict[str, str]:
    """Parses `NAME=value` lines with shell quoting. Comments and invalid lines are skipped."""
    fields: dict[str, str] = {}
    for line in text[:FIELDS_CHARACTERS].splitlines():
        name, separator, value = line.strip().partition("=")
        if not separator or not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            continue
        try:
            fields[name] = "".join(shlex.split(value))
        except ValueError:
            continue
    return fields
