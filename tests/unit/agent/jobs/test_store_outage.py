"""A request reaches the queue's inbox, and then the loop begins to wait for a store that is away."""

import contextlib
import socket
import threading

import pytest
from shoal.agent.errors import TryAgain, from_wire
from shoal.agent.jobs.queue import server
from shoal.agent.jobs.queue.client_messages import ListJobs, QueueAnswer, QueueCall
from shoal.agent.jobs.queue.database import open_database
from shoal.agent.jobs.system import events


@pytest.fixture
def loop(tmp_path, monkeypatch):
    """The test takes the turns of this loop."""
    monkeypatch.setattr(server, "_OUTAGE_SECONDS", 0.01)
    with contextlib.closing(open_database(str(tmp_path))) as database:
        yield server._QueueLoop(str(tmp_path), str(tmp_path / "no.sock"), None, database, None)


@pytest.fixture
def client(loop):
    near, far = socket.socketpair()
    with near:
        events.send_message(near.fileno(), QueueCall(request=ListJobs(limit=1).to_map()))
        threading.Thread(target=loop._serve_connection, args=(far,), daemon=True).start()
        yield near


def answer_within(client, seconds):
    client.settimeout(seconds)
    client.recv(1, socket.MSG_PEEK)
    return next(events.read_messages(client.fileno()))


def test_unread_request_is_refused_when_the_job_database_becomes_unavailable(loop, client):
    unread = loop._inbox.next_event()
    loop._outage = "the store is away"
    assert answer_within(client, 30).error == TryAgain("the store is away").to_wire()
    loop._outage = ""
    loop._handle_event(*unread)
    assert not loop._pending_requests


def test_request_already_in_progress_at_a_store_outage_waits_for_its_result(loop, client):
    loop._handle_event(*loop._inbox.next_event())
    loop._outage = "the store is away"
    with pytest.raises(TimeoutError):
        answer_within(client, 0.2)
    loop._pending_requests[0].reply(QueueAnswer(result={"id": 1}))
    assert answer_within(client, 30).result == {"id": 1}


def test_client_gets_an_error_when_the_queues_response_is_too_large(loop, client, capfd):
    loop._handle_event(*loop._inbox.next_event())
    loop._pending_requests[0].reply(QueueAnswer(result={"jobs": bytes(events.REPLY_BYTES)}))
    message = from_wire(answer_within(client, 30).error).message
    assert message.startswith("your queue cannot answer: ")
    assert message in capfd.readouterr().err
