"""Watches the inference engines of this machine, and publishes changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import structlog
import trio

from ...capabilities import survey
from ...placement.nodes.node_record import Engines, ResidentModel
from ..config.config import DetectConfig
from .clock import Clock
from .hardware import machine
from .sections import EnginesPayload

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.detect")

# Seconds between two checks. Models stay loaded for minutes, and listing all processes takes some ms.
LOOK_SECONDS = 30.0


class EngineMonitor:
    """Checks the engines in a thread, because they may answer slowly.

    Publishes nothing before the first engine was seen.
    """

    def __init__(
        self,
        publish: Callable[[bytes], None],
        clock: Clock | None = None,
        detect: DetectConfig | None = None,
        known: Callable[[], Iterable[object]] = tuple,
    ) -> None:
        """`known`: returns the warnings of detection, which are logged already."""
        self._publish = publish
        self._detect = detect or DetectConfig()
        self._known = known
        self._warned: set[str] = set()
        self._clock = clock or Clock()
        self._published = Engines()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        while True:
            found = await trio.to_thread.run_sync(self._look, abandon_on_cancel=True)
            self._warn(found)
            self._announce(engines(found, round(self._clock.step)))
            await trio.sleep(LOOK_SECONDS)

    def _look(self) -> survey.EngineFacts:
        return survey.sample_engines(facades=machine(self._detect))

    def _warn(self, found: survey.EngineFacts) -> None:
        """Logs each new warning once, except those that detection found too."""
        known = set(map(str, self._known()))
        for warning in map(str, found.warnings):
            if warning not in self._warned | known and len(self._warned) < survey.WARNINGS:
                self._warned.add(warning)
                log.warning("engines.warning", what=warning)

    def _announce(self, found: Engines) -> None:
        seen = found.ollama_running or found.llama_server_running or found.models
        if found != self._published and (seen or self._published != Engines()):
            self._published = found
            self._publish(EnginesPayload(found).encode())


def engines(found: survey.EngineFacts, step: int = 0) -> Engines:
    """Converts detected engines for publishing, with times of the agent's `Clock`.

    Engines report in wall time when a model is unloaded. `step`: seconds by which wall time is ahead of the `Clock`.
    """
    ollama, llama_server = found.facts.get("ollama_running"), found.facts.get("llama_server_running")
    port = found.facts.get("llama_server_port")
    return Engines(
        ollama_running=ollama if type(ollama) is bool else None,
        llama_server_running=llama_server if type(llama_server) is bool else None,
        llama_server_port=port if type(port) is int else None,
        models=tuple(
            ResidentModel(
                name=model.name,
                engine=model.engine,
                vram_mb=model.vram_mb,
                expires_at=None if model.expires is None else model.expires - step,
            )
            for model in found.models
        ),
    )
