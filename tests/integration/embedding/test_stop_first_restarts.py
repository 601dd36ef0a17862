"""`stop_first` after the supervisor and its agent have restarted, while the worker's agent is away."""

import contextlib
import time

import pytest
from shoal.agent import AgentThread, Client, Config
from shoal.agent.supervision.core.values import WorkerClaim
from shoal.agent.supervision.saved_claims import SavedClaim, SavedClaimsFile

from tests.deadlines import PATIENCE


@pytest.fixture(autouse=True)
def state_home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))


def until(holds):
    ends = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < ends
        time.sleep(0.02)


@contextlib.contextmanager
def open_node(folder, name, seeds=()):
    """Yields a client of a running agent, which keeps its identity at a restart."""
    socket = str(folder / f"{name}.sock")
    settings = {
        "node": {"name": name, "state_dir": str(folder / name), "leave_on_stop": True},
        "gossip": {"bind": "127.0.0.1:0", "profile": "local", "seeds": seeds},
        "api": {"socket": socket, "group": "no-such-group"},
        "detect": {"enabled": False},
        "labels": {"cpu_count": 2},
    }
    with AgentThread(Config.of(settings)), Client(socket) as client:
        yield client


def test_successor_waits_for_a_worker_that_only_its_predecessor_knew_until_the_node_is_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.agent.cluster.view_uncertainty.STARTING_SECONDS", 0.0)
    monkeypatch.setattr("shoal.agent.supervision.observer._JOIN_SECONDS", 0.0)
    lines, starts = [], []
    options = {"start": lambda **given: starts.append(given), "report": lines.append, "stop_first": True}
    with open_node(tmp_path, "desk") as desk, contextlib.ExitStack() as worker, contextlib.ExitStack() as agent:
        box = agent.enter_context(open_node(tmp_path, "box", [desk.status()["addr"]]))
        box.call("claim", {"claim_id": "old", "cpus": 1, "ttl_s": 600})
        worker.enter_context(Client(str(tmp_path / "box.sock")).published("ledger", "old", "-", claim_id="old"))
        until(lambda: desk.workers("ledger") and (tmp_path / "desk/peers.json").exists())
        file = SavedClaimsFile(desk.status()["cluster"], "desk", "ledger")
        with desk.supervise("ledger", count=1, cpus=1, **options):
            until(lambda: any(saved.survival_s > 600 for saved in file.load()))
            agent.close()

    (tmp_path / "desk/workers.json").unlink(missing_ok=True)  # A reboot ends its use.
    lines.clear()
    with open_node(tmp_path, "desk") as desk, desk.supervise("ledger", count=1, cpus=1, **options):
        until(lambda: starts or any("box is up without its agent" in line for line in lines))
        until(lambda: starts or any("waits for the claim old" in line for line in lines))
        assert not starts
        desk.forget("box")
        until(lambda: starts and not file.load())


@pytest.mark.parametrize("content", [b"", b"\xff", b"7", b'[["claim"]]'])
def test_damaged_file_is_reported_and_stops_no_service(tmp_path, content):
    lines, starts = [], []
    options = {"start": lambda **given: starts.append(given), "report": lines.append, "stop_first": True}
    with open_node(tmp_path, "desk") as desk:
        file = SavedClaimsFile(desk.status()["cluster"], "desk", "ledger")
        file.save([SavedClaim(WorkerClaim("claim", "0" * 32, "box"), "127.0.0.1:1", 360)])
        file.path.write_bytes(content)
        with desk.supervise("ledger", count=1, cpus=1, **options):
            until(lambda: starts)
    assert any(f"cannot use {file.path}" in line for line in lines)
