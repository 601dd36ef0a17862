"""The warning of both forms of `open_local_agent`, when the machine's agent does not match the program's settings."""

from ..config.config import Config
from ..daemon.logs import prepare_for_host
from ..log import Log
from .local_choice import LocalAgent

log: Log = Log("shoal.agent")


def warn_of_other_cluster(found: LocalAgent, config: Config) -> None:
    if found.difference:
        prepare_for_host(config.log.level, config.log.format)
        hint = "set this machine's agent up with shoal init, or use open_agent"
        log.warning("agent.other_cluster", agent=found.status["name"], why=found.difference, hint=hint)
