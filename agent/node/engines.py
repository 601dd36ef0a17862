"""Watches the inference engines of this machine, and publishes changes. `daemon/parts` runs it as a task."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import attrs
import trio

from ...capabilities import survey
from ...capabilities.engines.state import Engines
from ..config.settings import DetectConfig
from ..log import Log
from .clock import Clock
from .hardware import probe_facades
from .sections import EnginesPayload

log: Log = Log("shoal.detect")

# Seconds between two checks. Models stay loaded for minutes, and each check must list all processes.
CHECK_SECONDS = 30.0


@trio.lowlevel.enable_ki_protection
async def watch_engines(
    publish: Callable[[bytes], None],
    clock: Clock,
    settings: Callable[[], DetectConfig],
    logged_warnings: Callable[[], Iterable[object]],
) -> None:
    """Checks the engines every `CHECK_SECONDS`, in a thread, because they may answer slowly.

    Publishes nothing before the first engine was seen. Logs each warning once. `logged_warnings`: returns the warnings
    of detection, which are in the log already. `settings` is called for each check, because a reload can change them.
    """
    published = Engines()
    warned: set[str] = set()
    facts: survey.EngineFacts | None = None
    while True:
        facts = await trio.to_thread.run_sync(_sample_engines, settings(), facts, abandon_on_cancel=True)
        of_detection = set(map(str, logged_warnings()))
        for warning in facts.warnings:
            if (what := str(warning)) not in warned | of_detection and len(warned) < survey.MAX_WARNINGS:
                warned.add(what)
                if isinstance(warning, survey.IgnoredEngine):
                    log.info("engines.ignored", what=what)
                else:
                    log.warning("engines.warning", what=what)
        current = engines_from_sample(facts, round(clock.wall_step))
        is_any_seen = current.ollama_running or current.llama_server_running or current.models or current.servers
        if current != published and (is_any_seen or published != Engines()):
            published = current
            publish(EnginesPayload(current).encode())
        await trio.sleep(CHECK_SECONDS)


def _sample_engines(detect: DetectConfig, before: survey.EngineFacts | None) -> survey.EngineFacts:
    return survey.sample_engines(facades=probe_facades(detect), before=before)


def engines_from_sample(sample: survey.EngineFacts, wall_step: int = 0) -> Engines:
    """Converts detected engines for publishing, with times of the agent's `Clock`.

    Engines report in wall time when a model is unloaded. `wall_step`: seconds by which wall time is ahead of the
    `Clock`.
    """
    ollama, llama_server = sample.facts.get("ollama_running"), sample.facts.get("llama_server_running")
    port = sample.facts.get("llama_server_port")
    return Engines(
        ollama_running=ollama if type(ollama) is bool else None,
        llama_server_running=llama_server if type(llama_server) is bool else None,
        llama_server_port=port if type(port) is int else None,
        models=tuple(
            model if model.expires_at is None else attrs.evolve(model, expires_at=model.expires_at - wall_step)
            for model in sample.models
        ),
        stored=sample.store.models,
        servers=sample.servers,
    )
