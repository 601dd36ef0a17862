"""The command `proxy`: one URL for the workers of some names."""

from __future__ import annotations

import argparse
import contextlib
import resource
import signal
import sys

from ....capabilities.values.errors import nearest
from ...errors import ShoalError
from .. import output
from ..command import command, present
from ..installing import INSTALL_OPTIONS, await_agent, install, serves, uninstall
from ..installing.running import UnitRun
from ..parser import flag, option, positional


@command(
    positional("names", "the workers' name; with several, a request's model chooses", nargs="+", metavar="NAME"),
    option("--listen HOST:PORT", "where callers connect [default: 127.0.0.1:8080]"),
    option("--user USER", "use the workers of this user [default: your own]"),
    option("--wait TIME", "hold a request this long while no worker serves [default: 60s]"),
    flag("--resend", "send any request again whose worker fails before it answers, not only the safe ones"),
    option("--allow-origin ORIGIN", "accept web pages of this origin, or * for all; repeatable", action="append"),
    option("--allow-host HOST", "on loopback, accept this Host too, or * for all; repeatable", action="append"),
    *INSTALL_OPTIONS,
)
def proxy(options: argparse.Namespace) -> int:
    from ...proxy.server import LISTEN, MAX_CALLERS, listen_address, listen_at, policy_of, proxy_on
    from ..installing import handover

    given = present(**{name: getattr(options, name) for name in ("wait", "resend", "allow_origin", "allow_host")})
    policy = policy_of(options.names, **given)  # a wrong line is refused before it is installed, or waits for the agent
    address = listen_address(options.listen or LISTEN)
    if options.uninstall:
        return uninstall("proxy", options.names)
    if options.install:
        return install("proxy", options.names, options)

    def report(text: str) -> None:
        output.write_event(text, options.output)

    _allow_descriptors(2 * MAX_CALLERS + 1024)  # each caller with its worker, and the dials
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit(0))
    await_agent(options.socket)
    if UnitRun.current is None:
        listener = listen_at(*address)
    else:
        listener = handover.lasting_listener(*address, is_stored=UnitRun.current.has_stored_socket)
        policy = policy._replace(drain_s=handover.DRAIN_SECONDS)
        handover.continue_in_child()
    with proxy_on(listener, policy, options.user, report, options.socket or None) as running:
        _warn_of_typos(options.names, options.socket or None)
        serves()
        running.serve_forever()
    return 0


def _warn_of_typos(names: list[str], socket_path: str | None) -> None:
    """An unknown name is no error, because a proxy may start before its workers."""
    from ...client.client import Client
    from ...client.service_status import ask_services

    with contextlib.suppress(ShoalError), Client(socket_path) as shoal:
        known = {service.name for service in ask_services(shoal)}
        for name in names:
            if name not in known and (close := nearest(name, sorted(known.difference(names)))):
                output.warn(f"there is no worker {name!r}; did you mean {close}?")


def _allow_descriptors(wanted: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted if hard < 0 else min(hard, wanted), hard))
