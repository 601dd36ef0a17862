"""The network I/O of gossip: the sockets, and the driver that connects them to the sans-I/O protocol core.

Start with `driver`. `endpoint` binds the sockets, and `udp` and `tcp` implement the two transports.
"""
