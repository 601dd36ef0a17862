"""`Log`: where the agent's parts write their events. It never configures structlog, which may be a host program's.

If the process has configured structlog, the events go there. Otherwise they go to the logger of `set_fallback_logger`,
because structlog's default would write them to the program's standard output.
"""

import logging
from typing import Any, ClassVar

import structlog
from structlog.typing import FilteringBoundLogger

# The standard library refuses these names as `extra` fields. structlog passes `exc_info` on by itself.
_RESERVED = frozenset({*vars(logging.LogRecord("", 0, "", 0, "", None, None)), "message", "asctime"} - {"exc_info"})


class Log:
    """The log of one part. A failing processor of the host program never stops the agent."""

    _fallback: ClassVar[FilteringBoundLogger | None] = None

    def __init__(self, name: str) -> None:
        self._configured = structlog.get_logger(name)

    @classmethod
    def set_fallback_logger(cls, logger: FilteringBoundLogger) -> None:
        cls._fallback = logger

    def debug(self, event: str, **fields: Any) -> None:
        self._log_event("debug", event, fields)

    def info(self, event: str, **fields: Any) -> None:
        self._log_event("info", event, fields)

    def warning(self, event: str, **fields: Any) -> None:
        self._log_event("warning", event, fields)

    def error(self, event: str, **fields: Any) -> None:
        self._log_event("error", event, fields)

    def exception(self, event: str, **fields: Any) -> None:
        self._log_event("exception", event, fields)

    def _log_event(self, method: str, event: str, fields: dict[str, Any]) -> None:
        if self._fallback is None:
            getattr(self._configured, method)(event, **fields)
        elif not (structlog.is_configured() and self._try_host_logger(method, event, fields)):
            getattr(self._fallback, method)(event, **fields)

    def _try_host_logger(self, method: str, event: str, fields: dict[str, Any]) -> bool:
        try:
            getattr(self._configured, method)(event, **fields)
        except Exception:  # noqa: BLE001 - the processors are the host's
            if _RESERVED.isdisjoint(fields):
                return False
        else:
            return True
        renamed = {f"{key}_" if key in _RESERVED else key: value for key, value in fields.items()}
        return self._try_host_logger(method, event, renamed)
