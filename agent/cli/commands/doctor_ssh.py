"""The check `ssh` of `shoal doctor`: logs in at other nodes as a job would.

It must never get this machine banned. All nodes may share one jump host, and a monitor may run the doctor each minute.
So it logs in at one node at a time, stops at the first refusal, and remembers that refusal for later runs.
"""

from __future__ import annotations

import contextlib
import os
import random
import shlex
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from ....capabilities.support.phrases import pluralise
from ...client.client import Client
from ...client.values import Node
from ...errors import ShoalError
from ...jobs.detached import state_dirs
from ...jobs.model.spec import host_of_address
from ...jobs.queue.remote_process import probe_login
from ...jobs.system import ssh
from .. import output

# Limit of the logins of one run. The nodes are drawn at random, so further runs try others.
_MOST_LOGINS = 8
# Limit in seconds of one login, and the time after which no further one begins. It is above ssh's ConnectTimeout.
_SECONDS = 15.0
# Seconds without logins after a refusal. A queue slows down to the same rate.
_PAUSE_SECONDS = 600.0
_INSIST = "shoal doctor --ssh"


def check_logins(shoal: Client, *, insists: bool) -> Iterator[tuple[str, str, str]]:
    """Yields the level, the text and the next step of each finding. `insists`: the user has asked for this check."""
    nodes = [node for node in shoal.members(labels=False, states=["alive"]) if not node.here]
    refusal = Path(state_dirs.jobs_directory()).with_name(f"ssh-refused.{os.uname().nodename}")
    if not nodes:
        yield "ok", "not tried: no other node is alive", ""
    elif not insists and (why := _why_needless(nodes)):
        yield "ok", f"not tried: {why}; --ssh tries it", ""
    elif not insists and (earlier := _recent(refusal)):
        yield "warning", earlier, f"a refused login is not repeated soon, to avoid a ban; `{_INSIST}` tries now"
    else:
        yield from _try_logins(shoal, nodes, refusal)


def _why_needless(nodes: Sequence[Node]) -> str:
    """Returns why this user probably starts no job by ssh, or "". Such a login would only alarm an administrator."""
    if os.environ.get(ssh.PROGRAM_VARIABLE):
        return ""
    if all(node.addr.startswith("127.") or host_of_address(node.addr) == "::1" for node in nodes):
        return "all nodes are on this machine"
    if os.geteuid() == 0:
        return "you are root"
    if not os.environ.get("SSH_AUTH_SOCK") and not os.access(os.path.expanduser("~/.ssh"), os.F_OK):  # noqa: PTH111 - Path raises without a home
        return "you have neither ~/.ssh nor an ssh agent"
    return ""


def _try_logins(shoal: Client, nodes: Sequence[Node], refusal: Path) -> Iterator[tuple[str, str, str]]:
    ssh.client_command(os.environb)  # a missing ssh is one finding, and not one for each node
    deadline, tried, reached = time.monotonic() + _SECONDS, 0, 0
    with contextlib.suppress(OSError):
        refusal.unlink()
    for node in random.SystemRandom().sample(nodes, len(nodes)):
        if tried == _MOST_LOGINS or time.monotonic() > deadline:
            break
        if not _takes_jobs(shoal, node):
            continue
        tried += 1
        failure = probe_login(shoal, node, dict(os.environb), _SECONDS)
        if not failure:
            reached += 1
            continue
        yield "warning", failure, _next_step(node, failure)
        if ssh.is_login_denied(failure):
            with contextlib.suppress(OSError, ShoalError):
                state_dirs.make_private_directory(str(refusal.parent))
                refusal.write_text(failure, encoding="utf-8")
            break
    if not tried:
        yield "ok", "not tried: found no other node that takes jobs", ""
    elif reached or tried < len(nodes):
        rest = f"; {len(nodes) - tried} not tried" if tried < len(nodes) else ""
        yield "ok" if reached else "warning", f"logged in at {pluralise(reached, 'node')}{rest}", ""


def _next_step(node: Node, failure: str) -> str:
    name = shlex.quote(node.name)
    if "Host key verification failed" in failure:
        step = f"run `ssh {name} true`, and check the host key that it shows"
    elif "Permission denied (" in failure:
        step = f"install your key with `ssh-copy-id {name}`"
    else:
        step = f"check that `ssh {name} true` works without a question, and that you may use shoal there"
    return f"for jobs and workers on {node.name}, {step}; then run `{_INSIST}`"


def _takes_jobs(shoal: Client, node: Node) -> bool:
    """Returns False for an embedded agent without a socket, and for one that is too old or answers no calls."""
    try:
        return bool(shoal.call("claims", {"node": node.node_id}).get("launch", {}).get("socket"))
    except ShoalError:
        return False


def _recent(refusal: Path) -> str:
    """Returns the stored refusal while its pause lasts, or ""."""
    with contextlib.suppress(OSError):
        age = time.time() - refusal.stat().st_mtime
        if abs(age) < _PAUSE_SECONDS:  # the clock of a file server may be ahead
            return f"{output.age(max(0, int(1000 * age)))} ago: {refusal.read_text('utf-8', 'replace')}"
    return ""
