"""The task that repeats failed writes. It is apart from `directory`, which needs no event loop."""

import structlog
import trio

from .directory import StateDirectory

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.agent")

# Seconds between two tries to write what the disk refused.
RETRY_SECONDS = 5.0


@trio.lowlevel.enable_ki_protection
async def retry_writes(state: StateDirectory) -> None:
    """Retries failed writes to the state directory. Logs when a write problem appears, changes or ends."""
    told = state.trouble
    while True:
        await trio.sleep(RETRY_SECONDS)
        await trio.to_thread.run_sync(state.retry)
        if state.trouble != told:
            told = state.trouble
            if told:
                log.warning("state.trouble", what=told)
            else:
                log.info("state.written", path=str(state.path))
