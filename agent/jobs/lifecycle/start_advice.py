"""`StartupDiagnosis`: finds the likely mistake that keeps a server from becoming ready."""

from __future__ import annotations

from ...protocol.worker_labels import ADVICE, LOOPBACK, MISTAKE_SECONDS, REFUSED_PATH, SYMPTOM
from ..system import processes
from . import sockets
from .health_check import accepts_connections, format_address, locally_reachable_host, loopback_only_address

# Seconds after which the advice is whatever the check finds.
_PATIENT_SECONDS = 60.0
# Seconds before the first search for a server on another port, and between two searches.
_SEARCH_SECONDS = 2.0
# Linux hands out ports from here on to programs that take any. PyTorch, Ray and vLLM talk to themselves on those.
_FIRST_EPHEMERAL_PORT = 32768
# The statuses of a redirect, a demand for a key, or an unknown path. A server that loads seldom answers so.
_PATH_REFUSED = frozenset({*range(300, 400), 401, 403, 404, 405})
# The limit of a label's value.
_LABEL_BYTES = 256


class StartupDiagnosis:
    """`text` continues "the worker". Without a `claim_id`, the server is said to run already, so it gets no time.

    `knows_port`: its command names its port. `mistake`: the value of the label `MISTAKE`, or "".
    `label`: the label that carries the text. It is `SYMPTOM` if the server may simply be loading.
    """

    def __init__(self, port: int, claim_id: str, *, knows_port: bool) -> None:
        self.text: str = ""
        self.label: str = ADVICE
        self.mistake: str = ""
        self._suspected, self._suspected_at = "", 0.0
        self._port, self._claim_id, self._knows_port = port, claim_id, knows_port
        self._search_at = _SEARCH_SECONDS
        self._other_port: int | None = None

    def diagnose(self, host: str, problem: str, waited_s: float, status: int | None = None) -> bool:
        """Returns True if there is new advice. `problem` and `status`: what the check has found."""
        before, loopback = self.text, loopback_only_address(host, self._port)
        self.label, text = ADVICE, self._advice_text(host, loopback, problem, waited_s, status)
        if not text and waited_s >= _PATIENT_SECONDS:
            self.label, text = SYMPTOM, f"is not ready yet: {problem}"
            if not self._knows_port:
                text += "; it gets its port as {port} and as SHOAL_PORT"
        self.text = text.encode()[:_LABEL_BYTES].decode(errors="ignore")
        self._confirm_lasting_mistake(loopback, status, waited_s)
        return self.text not in ("", before)

    def _confirm_lasting_mistake(self, loopback: str, status: int | None, waited: float) -> None:
        suspected = ""
        if loopback:
            suspected = LOOPBACK
        elif status in _PATH_REFUSED or self._other_port:  # a sound server may do either while it loads
            suspected = REFUSED_PATH
        if suspected != self._suspected:
            self._suspected, self._suspected_at, self.mistake = suspected, waited, ""
        elif waited >= self._suspected_at + MISTAKE_SECONDS:
            self.mistake = suspected

    def _advice_text(self, host: str, loopback: str, problem: str, waited: float, status: int | None) -> str:
        if loopback:
            everywhere = "::" if ":" in host else "0.0.0.0"  # noqa: S104 - only advice
            return (
                f"listens only on loopback ({format_address(loopback, self._port)}), where other nodes cannot reach it;"
                f" let it listen on all addresses, for example with --host {everywhere}"
            )
        if not self._knows_port and waited >= self._search_at:
            self._search_at, self._other_port = waited + _SEARCH_SECONDS, self._find_other_listening_port(host)
        if self._other_port:
            return (
                f"listens on port {self._other_port}, but callers are sent to {self._port};"
                " give it its port as {port} in the command, let it read SHOAL_PORT,"
                f" or add --port {self._other_port} before the command"
            )
        if status in _PATH_REFUSED:
            return f"is not ready yet: {problem}; --health needs a path that answers 2xx without an API key"
        if not self._claim_id:
            return f"is not ready yet: {problem}"
        return ""

    def _find_other_listening_port(self, host: str) -> int | None:
        """Returns a port that the command has chosen itself, while nothing listens on its own.

        Silence proves nothing, because the command may read SHOAL_PORT once its model is loaded.
        """
        ports = sockets.listening_ports(processes.pids_under_claim(self._claim_id))
        # A container's port is opened by its daemon.
        if self._port in ports or accepts_connections(locally_reachable_host(host, self._port), self._port):
            return None
        return min((port for port in ports if port < _FIRST_EPHEMERAL_PORT), default=None)
