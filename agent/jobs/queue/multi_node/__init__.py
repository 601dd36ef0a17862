"""One user's queues on all nodes: the ways to reach them, their common ids, and the takeover of a dead node's."""
