"""The notify protocol of sd_notify(3): READY, STOPPING, STATUS, FDSTORE and the watchdog, over its datagram socket."""

import os
import socket
import struct
from collections.abc import Mapping

import trio

# Seconds to wait until a busy manager accepts READY. Without READY the start fails; other messages may be lost.
READY_SECONDS = 1.0


class SystemdNotifier:
    """Sends status messages to the service manager. Does nothing when there is none."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self._address = environment.get("NOTIFY_SOCKET", "")
        self._watchdog = _watchdog_interval(environment)

    @property
    def has_service_manager(self) -> bool:
        """True if a service manager started this process."""
        return bool(self._address)

    def notify_ready(self, status: str) -> None:
        self._notify(f"READY=1\nSTATUS={status}", timeout=READY_SECONDS)

    def notify_status(self, text: str) -> None:
        self._notify(f"STATUS={text}")

    def notify_reloading(self, now_us: int) -> None:
        """Reports a reload, with the monotonic microseconds that Type=notify-reload needs. `notify_ready` ends it."""
        self._notify(f"RELOADING=1\nMONOTONIC_USEC={now_us}")

    def extend_start_timeout(self, status: str, seconds: float) -> None:
        """Reports that the start continues, and needs at least `seconds` more."""
        self._notify(f"EXTEND_TIMEOUT_USEC={int(seconds * 1e6)}\nSTATUS={status}")

    def notify_stopping(self) -> None:
        self._notify("STOPPING=1")

    def store_descriptor(self, name: str, descriptor: int) -> None:
        """Has the manager keep a descriptor for the service's next start, in place of an earlier one of this name."""
        self._notify(f"FDSTOREREMOVE=1\nFDNAME={name}", timeout=READY_SECONDS)
        self._notify(f"FDSTORE=1\nFDNAME={name}", timeout=READY_SECONDS, descriptor=descriptor)

    async def run_watchdog(self) -> None:
        """Pings the watchdog from the event loop, so that a blocked loop leads to a restart."""
        if not self._address or self._watchdog is None:
            return
        while True:
            self._notify("WATCHDOG=1")
            await trio.sleep(self._watchdog)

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
            pass  # an unreachable service manager must not stop the agent


def _watchdog_interval(environment: Mapping[str, str]) -> float | None:
    """Returns the seconds between watchdog pings: half of the manager's limit (sd_watchdog_enabled(3))."""
    if environment.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    microseconds = environment.get("WATCHDOG_USEC", "")
    if not microseconds.isdecimal() or int(microseconds) == 0:
        return None
    return int(microseconds) / 2e6
