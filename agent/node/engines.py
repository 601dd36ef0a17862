"""Monitors this machine's inference engines, such as Ollama and llama-server, and gossips changes in their state.

`daemon/parts` runs `watch_engines` as a background task.
"""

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

# The interval in seconds between checks of the inference engines. It is long because models stay loaded for minutes,
# and each check must list all processes.
CHECK_SECONDS = 30.0


@trio.lowlevel.enable_ki_protection
async def watch_engines(
    publish: Callable[[bytes], None],
    clock: Clock,
    get_settings: Callable[[], DetectConfig],
    logged_warnings: Callable[[], Iterable[object]],
) -> None:
    """Periodically checks this machine's inference engines, such as Ollama, and publishes their state when it changes.

    Nothing is published until an engine has been found. Each warning is logged only once, and not at all if
    `logged_warnings` shows that hardware detection has logged it. `get_settings` is called for each check, because the
    settings can be reloaded.
    """
    published = Engines()
    warned: set[str] = set()
    facts: survey.EngineFacts | None = None
    while True:
        facts = await trio.to_thread.run_sync(_detect_inference_engines, get_settings(), facts, abandon_on_cancel=True)
        logged_by_detection = set(map(str, logged_warnings()))
        for warning in facts.warnings:
            if (message := str(warning)) not in warned | logged_by_detection and len(warned) < survey.MAX_WARNINGS:
                warned.add(message)
                if isinstance(warning, survey.IgnoredEngine):
                    log.info("engines.ignored", what=message)
                else:
                    log.warning("engines.warning", what=message)
        current = engines_from_sample(facts, round(clock.wall_step))
        has_any_engine = current.ollama_running or current.llama_server_running or current.models or current.servers
        if current != published and (has_any_engine or published != Engines()):
            published = current
            publish(EnginesPayload(current).encode())
        await trio.sleep(CHECK_SECONDS)


def _detect_inference_engines(config: DetectConfig, before: survey.EngineFacts | None) -> survey.EngineFacts:
    return survey.sample_engines(facades=probe_facades(config), before=before)


def engines_from_sample(sample: survey.EngineFacts, wall_step: int = 0) -> Engines:
    """Converts the detected state of the inference engines, such as Ollama, to the form that is gossiped.

    Engines report in wall time when a loaded model will be unloaded, but gossip uses the agent's own clock. `wall_step`
    is the number of seconds by which the wall clock is ahead of the agent's clock.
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
