"""Checks that an inference engine, such as ollama, runs as a trusted user.

Without this check, any local user could start a fake engine, and have requests sent to it. The trusted users are root,
the agent's user, and those in the configuration.

On Linux, an engine with an unknown owner is not trusted, because a fake engine could exit, or close its port, just
before the check. Other systems do not report the owner, so there every engine is trusted.
"""

import ipaddress
import sys
import urllib.parse

from ..access.findings import IgnoredEngine
from ..access.probe import ProbeRun
from .processes import listening_sockets, process_uids


def is_trusted_process(probe: ProbeRun, pid: str, name: str) -> bool:
    """Returns True if the process runs as a user who is trusted to run engines. Warns about an untrusted user."""
    users = process_uids(probe, pid)
    if not users:
        return not probe.exists("/proc/self/status")
    untrusted = [uid for uid in users if uid not in probe.facades.engine_users]
    if untrusted:
        probe.warn(name, _untrusted_user_warning(untrusted[0]), IgnoredEngine)
    return not untrusted


def is_trusted_server(probe: ProbeRun, url: str, name: str) -> bool:
    """Returns True if the server at `url` belongs to a user who is trusted to run engines. Otherwise adds a warning."""
    parts = urllib.parse.urlsplit(url)
    host, port = parts.hostname or "", parts.port or 80
    users = _listening_uids(probe, host, port)
    if not users and probe.exists("/proc/net/tcp"):
        probe.warn(f"{name} on port {port}", "not trusted: /proc/net/tcp does not show which user listens")
        return False
    untrusted = sorted(uid for uid in users if uid not in probe.facades.engine_users)
    for uid in untrusted:
        probe.warn(f"{name} on port {port}", _untrusted_user_warning(uid), IgnoredEngine)
    return not untrusted


def _untrusted_user_warning(uid: int) -> str:
    return f"shoal models leaves it out, because user {uid} is not in detect.engine_users; it can still be a worker"


def _listening_uids(probe: ProbeRun, host: str, port: int) -> set[int]:
    """Returns the uids of the users whose sockets would accept a connection to `host:port`.

    Sockets bound to exactly that address take precedence over sockets bound to all addresses. Other sockets are
    ignored. Otherwise an untrusted user could make a real server look untrusted, by listening on the same port of
    127.0.0.3.
    """
    exact, everywhere = set[int](), set[int]()
    forms = _host_as_proc_net_hex(host)
    wildcards = (*_host_as_proc_net_hex("0.0.0.0"), *_host_as_proc_net_hex("::"))  # noqa: S104 - read, not bound
    for listener in listening_sockets(probe):
        if listener.port == port and (listener.address in forms or listener.address in wildcards):
            (exact if listener.address in forms else everywhere).add(listener.uid)
    return exact or everywhere


def _host_as_proc_net_hex(host: str) -> tuple[str, ...]:
    """Returns the hexadecimal strings by which /proc/net/tcp and tcp6 can show an IP address.

    An IPv4 address has two: its own, and that of its IPv4-mapped IPv6 address.
    """
    address = ipaddress.ip_address("127.0.0.1" if host in ("", "localhost") else host)
    forms = [address.packed]
    if address.version == 4:
        forms.append(bytes(10) + b"\xff\xff" + address.packed)
    return tuple(
        "".join(f"{int.from_bytes(form[at : at + 4], sys.byteorder):08X}" for at in range(0, len(form), 4))
        for form in forms
    )
