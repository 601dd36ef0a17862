"""The `ssh` check of `shoal doctor`, which logs in to other nodes in the same way as a job does.

The check must never get this machine banned for failed logins. All nodes may share one jump host, and a monitoring
system may run the doctor every minute. So the check logs in to one node at a time, stops at the first refused login,
and stores that refusal in a file for later runs.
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
from ...jobs.model.spec import host_of_address
from ...jobs.queue.remote_process import probe_login
from ...jobs.system import ssh, state_dirs
from .. import output

# Maximum number of ssh logins in one run of `shoal doctor`. The nodes are chosen at random, so later runs test other
# nodes.
_MAX_LOGINS = 8
# Timeout for one ssh login. This timeout is longer than ssh's ConnectTimeout option. The ssh check also starts no
# further login once the whole check has run for this long.
_LOGIN_TIMEOUT_S = 15.0
# After a refused ssh login, `shoal doctor` tries no further login for this many seconds, unless `--ssh` is given. The
# job queue slows its ssh logins to the same rate.
_PAUSE_AFTER_REFUSAL_S = 600.0
_FORCE_CHECK_COMMAND = "shoal doctor --ssh"


def check_ssh_logins(shoal: Client, *, is_forced: bool) -> Iterator[tuple[str, str, str]]:
    """Tests ssh logins to other nodes, and yields each result as (level, description, suggested fix).

    The test is skipped if the user probably does not need ssh, or if a login was refused recently. `is_forced`, which
    the flag `--ssh` sets, runs the test in both cases.
    """
    other_nodes = [node for node in shoal.members(labels=False, states=["alive"]) if not node.here]
    refusal_file = Path(state_dirs.jobs_directory()).with_name(f"ssh-refused.{os.uname().nodename}")
    if not other_nodes:
        yield "ok", "not tried: no other node is alive", ""
    elif not is_forced and (skip_reason := _reason_to_skip_ssh_check(other_nodes)):
        yield "ok", f"not tried: {skip_reason}; --ssh tries it", ""
    elif not is_forced and (recent_refusal := _read_recent_login_refusal(refusal_file)):
        advice = f"a refused login is not repeated soon, to avoid a ban; `{_FORCE_CHECK_COMMAND}` tries now"
        yield "warning", recent_refusal, advice
    else:
        yield from _try_ssh_logins(shoal, other_nodes, refusal_file)


def _reason_to_skip_ssh_check(nodes: Sequence[Node]) -> str:
    """Returns the reason why this user probably never starts jobs over ssh, or "" if there is no such reason.

    For a user who does not need ssh, a test login would only alarm an administrator.
    """
    if os.environ.get(ssh.PROGRAM_VARIABLE):
        return ""
    if all(node.addr.startswith("127.") or host_of_address(node.addr) == "::1" for node in nodes):
        return "all nodes are on this machine"
    if os.geteuid() == 0:
        return "you are root"
    # Use os.path, because Path.expanduser raises an error if the user has no home directory.
    if not os.environ.get("SSH_AUTH_SOCK") and not os.access(os.path.expanduser("~/.ssh"), os.F_OK):  # noqa: PTH111
        return "you have neither ~/.ssh nor an ssh agent"
    return ""


def _try_ssh_logins(shoal: Client, nodes: Sequence[Node], refusal_file: Path) -> Iterator[tuple[str, str, str]]:
    """Logs in to randomly chosen nodes one at a time, and yields each failure as (level, description, suggested fix).

    The last result is a summary, which is omitted if logins to all nodes were tried and failed. The first refused login
    ends the test, and ssh's error message is saved in `refusal_file`.
    """
    # Raise now if ssh is not installed, so that the error is reported once and not for each node.
    ssh.client_command(os.environb)
    deadline = time.monotonic() + _LOGIN_TIMEOUT_S
    attempts = 0
    successes = 0
    with contextlib.suppress(OSError):
        refusal_file.unlink()

    for node in random.SystemRandom().sample(nodes, len(nodes)):
        if attempts == _MAX_LOGINS or time.monotonic() > deadline:
            break
        if not _can_node_run_jobs(shoal, node):
            continue
        attempts += 1
        ssh_error = probe_login(shoal, node, dict(os.environb), _LOGIN_TIMEOUT_S)
        if not ssh_error:
            successes += 1
            continue
        yield "warning", ssh_error, _suggest_fix_for_failed_login(node, ssh_error)
        if ssh.is_login_denied(ssh_error):
            # Stop the test, and save the refusal so that later runs also wait, because repeated failed logins could get
            # this machine banned.
            with contextlib.suppress(OSError, ShoalError):
                state_dirs.make_private_directory(str(refusal_file.parent))
                refusal_file.write_text(ssh_error, encoding="utf-8")
            break

    untried_count = len(nodes) - attempts
    if not attempts:
        yield "ok", "not tried: found no other node that takes jobs", ""
    elif successes or untried_count:
        level = "ok" if successes else "warning"
        untried_suffix = f"; {untried_count} not tried" if untried_count else ""
        yield level, f"logged in at {pluralise(successes, 'node')}{untried_suffix}", ""


def _suggest_fix_for_failed_login(node: Node, ssh_error: str) -> str:
    """Returns advice on how to fix a failed ssh login, based on ssh's error message."""
    name = shlex.quote(node.name)
    if "Host key verification failed" in ssh_error:
        step = f"run `ssh {name} true`, and check the host key that it shows"
    elif "Permission denied (" in ssh_error:
        step = f"install your key with `ssh-copy-id {name}`"
    else:
        step = f"check that `ssh {name} true` works without a question, and that you may use shoal there"
    return f"for jobs and workers on {node.name}, {step}; then run `{_FORCE_CHECK_COMMAND}`"


def _can_node_run_jobs(shoal: Client, node: Node) -> bool:
    """Returns True if the node's agent reports a local socket through which jobs can be started.

    Returns False for an embedded agent without a socket, and for an agent that does not respond.
    """
    try:
        return bool(shoal.call("claims", {"node": node.node_id}).get("launch", {}).get("socket"))
    except ShoalError:
        return False


def _read_recent_login_refusal(refusal_file: Path) -> str:
    """Returns the age and the error message of a refused ssh login in the last 10 minutes, or "" if there was none."""
    with contextlib.suppress(OSError):
        age = time.time() - refusal_file.stat().st_mtime
        # Allow a negative age, because the file may be on a file server whose clock is ahead.
        if abs(age) < _PAUSE_AFTER_REFUSAL_S:
            return f"{output.format_age_ms(max(0, int(1000 * age)))} ago: {refusal_file.read_text('utf-8', 'replace')}"
    return ""
