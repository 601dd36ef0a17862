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


def warnings_if_login_needs_ssh_agent(shoal: Client, requirement: str) -> list[str]:
    """Returns a warning if ssh to a node that matches `requirement` works only with this session's ssh-agent.

    The test stops at the first node that denies the login, because failed logins can get the user banned.
    """
    if not os.environb.get(_SSH_AGENT_VARIABLE):
        return []
    env_without_ssh_agent = {name: value for name, value in os.environb.items() if name != _SSH_AGENT_VARIABLE}
    local_node_id = shoal.show().node_id
    remote_nodes = [node for node in shoal.find(requirement, labels=False) if node.node_id != local_node_id]
    for node in remote_nodes[:_MAX_PROBED_NODES]:
        if ssh.is_login_denied(probe_login(shoal, node, env_without_ssh_agent)):
            error_with_ssh_agent = probe_login(shoal, node, dict(os.environb))
            if error_with_ssh_agent:
                # Do not warn if the login fails with the ssh-agent too. The supervisor reports that error itself.
                return []
            advice = f"use a key without a passphrase, so that `SSH_AUTH_SOCK= ssh {node.name} true` works"
            return [f"ssh to {node.name} works only through this login's ssh agent, which the unit lacks; {advice}"]
    return []
