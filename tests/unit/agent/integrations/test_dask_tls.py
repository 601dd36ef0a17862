"""A TLS connection of Dask survives the failure of another one in the same thread."""

import contextlib
import socket
import ssl

import pytest
from shoal.agent.integrations.dask_tls import Security


def connected(security, stack):
    """Returns both ends of a TLS connection, which do not block."""
    contexts = security.get_listen_args("scheduler"), security.get_connection_args("worker")
    ends = []
    for arguments, plain, is_server in zip(contexts, socket.socketpair(), (True, False), strict=True):
        plain.setblocking(False)
        end = arguments["ssl_context"].wrap_socket(plain, server_side=is_server, do_handshake_on_connect=False)
        ends.append(stack.enter_context(end))
    for end in ends * 4:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return ends


@pytest.mark.parametrize("side", [0, 1])
@pytest.mark.parametrize("use", [lambda end: end.recv_into(bytearray(9)), lambda end: end.send(b"lost")])
def test_a_peer_that_hangs_up_breaks_no_other_connection(side, use):
    security = Security.temporary()
    with contextlib.ExitStack() as stack:
        (server, client), broken = connected(security, stack), connected(security, stack)
        broken[1 - side].close()
        with contextlib.suppress(OSError):
            use(broken[side])
        with pytest.raises(ssl.SSLWantReadError):
            server.recv(9)
        client.send(b"well")
        assert server.recv(9) == b"well"
