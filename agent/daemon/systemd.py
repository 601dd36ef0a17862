"""Sends sd_notify(3) messages to systemd: READY, STOPPING, STATUS, FDSTORE and watchdog pings."""

import os
import socket
import struct
from collections.abc import Mapping

import trio

# How long sending READY or FDSTORE may block while systemd is busy. A lost READY would make the service's start fail.
# All other messages are dropped instead of blocking.
SEND_TIMEOUT_SECONDS = 1.0


class SystemdNotifier:
    """Sends sd_notify(3) messages to systemd. Does nothing if $NOTIFY_SOCKET is not set."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self._address = environment.get("NOTIFY_SOCKET", "")
        self._watchdog_interval_s = _watchdog_ping_interval_seconds(environment)

    @property
    def has_service_manager(self) -> bool:
        """True if a service manager started this process."""
        return bool(self._address)

    def notify_ready(self, status: str) -> None:
        self._notify(f"READY=1\nSTATUS={status}", timeout=SEND_TIMEOUT_SECONDS)

    def notify_status(self, text: str) -> None:
        self._notify(f"STATUS={text}")

    def notify_reloading(self, now_us: int) -> None:
        """Tells systemd that a reload has begun. Call `notify_ready` when the reload is done.

        `now_us` is the monotonic time in microseconds, which units of Type=notify-reload must send.
        """
        self._notify(f"RELOADING=1\nMONOTONIC_USEC={now_us}")

    def extend_start_timeout(self, status: str, seconds: float) -> None:
        """Tells systemd that the service is still starting, and needs at least `seconds` more."""
        self._notify(f"EXTEND_TIMEOUT_USEC={int(seconds * 1e6)}\nSTATUS={status}")

    def notify_stopping(self) -> None:
        self._notify("STOPPING=1")

    def store_descriptor(self, name: str, descriptor: int) -> None:
        """Asks systemd to keep a file descriptor for the service's next start, replacing any stored under `name`."""
        self._notify(f"FDSTOREREMOVE=1\nFDNAME={name}", timeout=SEND_TIMEOUT_SECONDS)
        self._notify(f"FDSTORE=1\nFDNAME={name}", timeout=SEND_TIMEOUT_SECONDS, descriptor=descriptor)

    async def run_watchdog(self) -> None:
        """Pings the watchdog from the event loop, so that a blocked loop leads to a restart."""
        if not self._address or self._watchdog_interval_s is None:
            return
        while True:
            self._notify("WATCHDOG=1")
            await trio.sleep(self._watchdog_interval_s)

    def _notify(self, message: str, timeout: float = 0.0, descriptor: int | None = None) -> None:
        if not self._address:
            return
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        rights = [] if descriptor is None else [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", descriptor))]
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.settimeout(timeout)
                sock.sendmsg([message.encode()], rights, 0, address)
        except OSError:
            # Drop the message, because an unreachable systemd must not stop the agent.
            pass


def _watchdog_ping_interval_seconds(environment: Mapping[str, str]) -> float | None:
    """Returns the seconds between watchdog pings, which is half of systemd's timeout (sd_watchdog_enabled(3)).

    Returns None if the watchdog is not enabled for this process.
    """
    if environment.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    microseconds = environment.get("WATCHDOG_USEC", "")
    if not microseconds.isdecimal() or int(microseconds) == 0:
        return None
    return int(microseconds) / 2e6
