"""One user's job queues across nodes: connections to them, their shared job ids, and takeover from a dead node."""
