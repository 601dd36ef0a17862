"""Runs systemd's command-line tools, which a machine may lack."""

from __future__ import annotations

import shutil
import subprocess

_OWN_SCOPE = ("systemd-run", "--user", "--scope", "--quiet", "--collect")
# By default, systemd stops a scope when the kernel kills one of its processes for want of memory, and so all other jobs
# in it (systemd.scope(5)). An older systemd does not, and refuses the property.
OOM_POLICY = "OOMPolicy"
OOM_CONTINUE = "continue"


def new_scope_prefix(*wrapper: str) -> list[str]:
    """Returns the words that run a command in a new scope of the user's systemd; none if that does not work.

    `wrapper`: a command that runs systemd-run, such as `env` with a variable.
    """
    plain = [*wrapper, *_OWN_SCOPE]
    for words in ([*plain, f"--property={OOM_POLICY}={OOM_CONTINUE}"], plain):
        if command_output(*words, "true") is not None:
            return words
    return []


def command_output(*words: str) -> bytes | None:
    """Returns the output of a program; None if it is missing or fails."""
    if shutil.which(words[0]) is None:
        return None
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, check=False)  # noqa: S603 - no shell
    return None if done.returncode else done.stdout
