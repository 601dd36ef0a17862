"""Checks, before `supervise --install`, that ssh to other nodes works without the login session's ssh-agent.

An installed service runs outside the login session, so it cannot use that ssh-agent to start workers.
"""

from __future__ import annotations

import os

from ...client.client import Client
from ...jobs.queue.remote_process import probe_login
from ...jobs.system import ssh

_SSH_AGENT_VARIABLE = b"SSH_AUTH_SOCK"
# Maximum number of nodes on which the ssh login is tested. A few are enough, because most users have one ssh key for
# all nodes.
_MAX_PROBED_NODES = 3


def agent_only_logins(shoal: Client, requirement: str) -> list[str]:
    """Returns a warning if a node needs this login's ssh agent. It stops at a refusal, which counts towards a ban."""
    if not os.environb.get(_SSH_AGENT_VARIABLE):
        return []
    without = {name: value for name, value in os.environb.items() if name != _SSH_AGENT_VARIABLE}
    here, nodes = shoal.show().node_id, shoal.find(requirement, labels=False)
    for node in [each for each in nodes if each.node_id != here][:_MAX_PROBED_NODES]:
        if ssh.is_login_denied(probe_login(shoal, node, without)):
            if probe_login(shoal, node, dict(os.environb)):
                return []  # the supervisor says that, with the reason
            advice = f"use a key without a passphrase, so that `SSH_AUTH_SOCK= ssh {node.name} true` works"
            return [f"ssh to {node.name} works only through this login's ssh agent, which the unit lacks; {advice}"]
    return []
