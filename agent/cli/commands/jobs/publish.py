"""Implements `shoal publish`, which registers a server that already runs on this node as a worker."""

from __future__ import annotations

import argparse
import signal
import sys

from ... import output
from ...command import command
from ...installing import INSTALL_OPTIONS, install, report_service_ready, uninstall, wait_for_agent
from ...parser import make_int_range_parser, option, positional


@command(
    positional("name", "the name under which clients find the server", metavar="NAME"),
    option("--port N", "the port on which the server listens", type=make_int_range_parser(1, 65535)),
    option(
        "--health PATH", "the server is ready while a GET of this path returns 2xx [default: while its port is open]"
    ),
    *INSTALL_OPTIONS,
)
def publish(options: argparse.Namespace) -> int:
    """Publishes a local server as a worker until this process is stopped.

    With `--install` or `--uninstall`, it instead adds or removes a systemd user unit that runs this command.
    """
    from ....jobs import publishing

    if options.uninstall:
        return uninstall("publish", [options.name])
    publishing.validated_server_terms(options.name, options.port, options.health)
    if options.install:
        return install("publish", [options.name], options)
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit(0))
    wait_for_agent(options.socket, options.unit_run)
    with publishing.publish(
        options.name,
        port=options.port,
        health=options.health,
        report=lambda text: output.write_timestamped_message(text, options.output),
        socket_path=options.socket or None,
    ) as server:
        # Wait until the server is ready. If this command runs in a systemd unit, then report that it works.
        server.wait()
        report_service_ready(options.unit_run)
        while True:
            signal.pause()
