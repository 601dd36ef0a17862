"""The warning of a node that lets the user in only through the ssh agent of this login."""

from types import SimpleNamespace

import pytest
from shoal.agent.cli.installing import logins

DENIED = "Permission denied (publickey)."
# The failures of a login without the ssh agent, and with it.
NODES = {"open": ("", ""), "agent": (DENIED, ""), "closed": (DENIED, DENIED), "down": ("No route to host",) * 2}


def check(monkeypatch, kinds):
    """Returns the warnings, and the nodes of all logins."""
    tried, nodes = [], [SimpleNamespace(node_id=name, name=name) for name in ("here", *kinds.split())]

    def login_failure(_shoal, node, variables):
        tried.append(node.name)
        assert b"PATH" in variables
        return NODES[node.name][b"SSH_AUTH_SOCK" in variables]

    monkeypatch.setattr(logins, "probe_login", login_failure)
    shoal = SimpleNamespace(show=lambda: nodes[0], find=lambda _requirement, labels: nodes)
    return logins.warnings_if_login_needs_ssh_agent(shoal, ""), " ".join(tried)


@pytest.mark.parametrize(
    ("kinds", "warnings", "tried"),
    [
        ("open down agent", 1, "open down agent agent"),
        ("agent agent", 1, "agent agent"),
        ("closed agent", 0, "closed closed"),  # each refusal counts towards a ban
        ("open open open agent", 0, "open open open"),
    ],
)
def test_ssh_agent_check_tries_up_to_three_nodes_and_stops_at_the_first_denied_login(
    monkeypatch, kinds, warnings, tried
):
    monkeypatch.setenv("SSH_AUTH_SOCK", "/agent")
    told, logged_in = check(monkeypatch, kinds)
    assert ([text.split(",")[0] for text in told], logged_in) == (
        ["ssh to agent works only through this login's ssh agent"] * warnings,
        tried,
    )


def test_no_ssh_login_is_tried_if_ssh_auth_sock_is_unset(monkeypatch):
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    assert check(monkeypatch, "agent") == ([], "")
