"""How a supervisor reads its agent's answers."""

import socket
from types import SimpleNamespace
from unittest.mock import Mock

from shoal.agent.client.values import Picture, Worker, Workers
from shoal.agent.supervision.reach import why_unreachable
from shoal.agent.supervision.room import RoomFinder
from shoal.agent.supervision.sight import Lookout
from shoal.agent.supervision.values import RoomSearch

ANNS, BOBS = (Worker("w", user, "-", "a", user=user, claim_id=user) for user in ("ann", "bob"))


def view_of(found):
    shoal = Mock(
        workers=lambda name: found, show=lambda: SimpleNamespace(name="desk", node_id="a", generation=1), status=dict
    )
    return Lookout(shoal, "w").view("ann", lambda workers: ())


def test_only_the_own_users_workers_with_a_claim_count():
    view = view_of(Workers([ANNS, BOBS, ANNS._replace(claim_id=None)], supervisors=(BOBS,)))
    assert (view.workers, view.supervisors, view.other_users) == ([ANNS], [], ("bob",))


def test_the_view_tells_of_isolation():
    assert view_of(Workers()).isolated_on is None
    assert view_of(Workers(picture=lambda: Picture(isolated=True))).isolated_on == "a"


def room_among(*ways, gpus_taken=0):
    eligible = [{"node_id": way, "name": way, "way": way} for way in ways]
    shoal = Mock(call=Mock(return_value={"explanation": {"eligible": eligible}}))
    shoal.status.return_value = {"version": "0.5.0"}
    shoal.find.return_value = [SimpleNamespace(gpus_taken=gpus_taken)]
    return RoomFinder(shoal, {}).find(RoomSearch(9))


def test_a_model_goes_to_a_cpu_only_where_no_gpu_can_become_free():
    assert list(room_among("cpu", "offload", "gpu").names) == ["gpu"]
    assert list(room_among("cpu").names) == ["cpu"]
    waits = room_among("cpu", "offload", gpus_taken=1)
    assert (waits.names, waits.is_busy) == ({}, True)


def test_only_a_port_of_the_workers_own_node_is_dialled():
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        worker = ANNS._replace(handle=f"127.0.0.1:{server.getsockname()[1]}")
        assert "firewall" in why_unreachable(worker, "127.0.0.1:7931")
        assert why_unreachable(worker, "127.0.0.2:7931") == why_unreachable(ANNS, "127.0.0.1:7931") == ""
        server.listen()
        assert why_unreachable(worker, "127.0.0.1:7931") == ""
