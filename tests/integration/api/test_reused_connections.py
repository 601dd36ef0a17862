"""A blocking client reuses the connection of a reservation. A block's end releases its own claim, and no other."""

import contextlib
import gc
import itertools
import os
import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from shoal.agent import AgentThread, Client, Config, NotReserved
from shoal.agent.client import connection

from tests.deadlines import PATIENCE


def start_agent(directory):
    tables = {
        "node": {"name": "a", "state_dir": str(directory / "state"), "leave_on_stop": False},
        "gossip": {"bind": "127.0.0.1:0"},
        "api": {"socket": str(directory / "a.sock")},
        "labels": {"cpu_count": 512, "ram_mb": 65536},
    }
    return AgentThread(Config.of({**tables, "detect": {"enabled": False}}))


@pytest.fixture
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("reused")


@pytest.fixture
def client(directory):
    with start_agent(directory), Client(directory / "a.sock", PATIENCE) as connected:
        yield connected


def claim_ids(client):
    return {claim.claim_id for claim in client.claims()}


def test_reservations_in_a_row_share_one_connection(client, monkeypatch):
    connects, connect = [], connection._connect_unix_socket
    monkeypatch.setattr(connection, "_connect_unix_socket", lambda *given: connects.append(None) or connect(*given))
    for _ in range(20):
        with client.reserve(cpus=1) as claim:
            pass
        assert claim.claim_id not in claim_ids(client)
    assert len(connects) == 1


def play_history(client, chance):
    """Takes random steps, and compares the agent's claims with a plain record of this thread's open blocks."""
    blocks, mine = {}, set()

    def reserve():
        block = contextlib.ExitStack()
        claim = block.enter_context(client.reserve(cpus=1))
        blocks[claim.claim_id] = block, claim
        mine.add(claim.claim_id)

    def leave():
        blocks.pop(chance.choice(list(blocks)))[0].close()

    def lose():
        block, claim = blocks.pop(chance.choice(list(blocks)))
        client.cancel(claim.claim_id)
        # Without the wait, the end of the block races with the agent's report of the loss.
        assert chance.random() < 0.5 or claim.lost.wait(PATIENCE)
        block.close()

    def be_refused():
        with pytest.raises(NotReserved), client.reserve(cpus=1000):
            pass

    def watch():
        with contextlib.closing(client.events()) as events:
            assert next(events)["event"] == "snapshot"

    for _ in range(60):
        chance.choice((reserve, reserve, leave, leave, lose, be_refused, watch) if blocks else (reserve,))()
        assert claim_ids(client) & mine == blocks.keys()
        assert not any(claim.lost.is_set() for _, claim in blocks.values())
    while blocks:
        leave()


@pytest.mark.parametrize("seed", range(2))
def test_threads_that_share_a_client_hold_exactly_the_claims_of_their_open_blocks(client, seed):
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda number: play_history(client, random.Random(f"{seed} {number}")), range(3)))
    assert claim_ids(client) == set()
    assert not [thread for thread in threading.enumerate() if thread.name == "shoal-background"]


def is_reservation_interrupted(client, call_number):
    """Reserves, and raises KeyboardInterrupt at the start of the client's function call with that number."""
    numbers = itertools.count()

    def interrupt(frame, _event, _argument):
        is_in_client = "/agent/client/" in frame.f_code.co_filename and frame.f_code.co_name != "__del__"
        if (is_in_client or frame.f_code.co_qualname == "Event.wait") and next(numbers) == call_number:
            raise KeyboardInterrupt

    try:
        sys.settrace(interrupt)
        with client.reserve(cpus=1):
            pass
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(None)
    return False


def test_ctrl_c_at_any_call_of_a_reservation_leaves_no_claim(client):
    for call_number in itertools.count():
        assert claim_ids(client) == set()
        if not is_reservation_interrupted(client, call_number):
            break
        deadline = time.monotonic() + PATIENCE
        while claim_ids(client):
            assert time.monotonic() < deadline, call_number
            gc.collect()
    assert call_number > 50


def test_a_reservation_does_not_use_a_connection_from_before_a_restart(directory):
    with Client(directory / "a.sock", PATIENCE) as client:
        for _ in range(2):
            with start_agent(directory), client.reserve(cpus=1) as claim:
                assert claim_ids(client) == {claim.claim_id}


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_does_not_reserve_on_the_connection_of_its_parent(client):
    with client.reserve(cpus=1):
        pass
    if (child := os.fork()) == 0:
        try:
            with client.reserve(cpus=1):
                pass
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    with client.reserve(cpus=1) as claim:
        assert claim_ids(client) == {claim.claim_id}


WITH_SIGPIPE = """
import signal, socket, sys
from shoal.agent.client.connection import ClientConnection

signal.signal(signal.SIGPIPE, signal.SIG_DFL)
with socket.create_server(sys.argv[1], family=socket.AF_UNIX) as agent:
    connection = ClientConnection(sys.argv[1], 10)
    agent.accept()[0].close()
connection.cancel_stream(1)
"""


def test_releasing_at_an_agent_that_has_exited_raises_no_sigpipe(directory):
    assert subprocess.run([sys.executable, "-c", WITH_SIGPIPE, directory / "b.sock"], check=False).returncode == 0
