"""When a child agent is killed, only the claims that no restart can bring back are lost at once."""

import os
import signal
import socket
import struct
import subprocess
import sys

from shoal.agent import AgentProcess, AgentThread, Config

from tests.deadlines import PATIENCE

# The lease is longer than any wait here, so that its end cannot pass for the loss.
WANTED = {"cpus": 0.1, "ttl_s": 5 * int(PATIENCE)}
ACTOR = f"""
import sys
from shoal.agent import Client
shoal, secret = Client(sys.argv[1]), "s" * 32
with shoal.reserve(node="app", handover=secret, **{WANTED}) as claim:
    with shoal.actor("model", "here", claim, handover=secret) as actor:
        print("running", flush=True)
        print(actor.claim.lost.wait({PATIENCE}), flush=True)
"""


def config(name, seeds=(), api="none", **node):
    gossip = {"bind": "127.0.0.1:0", "seeds": list(seeds)}
    hardware = {"detect": {"enabled": False}, "labels": {"ram_mb": 8192, "cpu_count": 4}}
    return Config.of({"node": {"name": name, **node}, "gossip": gossip, "api": api, **hardware})


def kill(agent):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(agent.socket_path)
        pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    os.kill(pid, signal.SIGKILL)


def test_every_client_sees_its_claims_as_lost_when_an_ephemeral_agent_is_killed():
    with AgentThread(config("desk")) as desk, AgentProcess(config("app", [desk.status()["addr"]])) as app:
        app.wait(2, PATIENCE, cpus=0.1)
        with (
            app.reserve(node="desk", **WANTED) as remote,
            subprocess.Popen(
                [sys.executable, "-c", ACTOR, app.socket_path], stdout=subprocess.PIPE, text=True
            ) as actor,
        ):
            assert actor.stdout.readline() == "running\n"
            with app.hold("held", **WANTED) as held, app.reserve(node="app", **WANTED) as reserved:
                kill(app)
                for claim in (held, reserved):
                    assert claim.lost.wait(PATIENCE)
                    assert "agent has exited" in claim.lost_reason
            assert actor.stdout.read() == "True\n"
            assert not remote.lost.is_set()
            app.close()  # or else the block would wait for a release


def test_claim_survives_a_kill_and_restart_of_an_agent_process_with_a_state_directory(tmp_path):
    settings = config("app", api={"socket": str(tmp_path / "app.sock")}, state_dir=str(tmp_path / "state"))
    with AgentProcess(settings) as app, app.reserve(**WANTED) as claim:
        kill(app)
        with AgentProcess(settings) as restarted:
            assert [each.claim_id for each in restarted.claims()] == [claim.claim_id]
            assert not claim.lost.is_set()
            app.close()
