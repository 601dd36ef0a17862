"""Limits that an agent enforces, and that its clients must know."""

# The longest timeout of a request, in seconds. A longer timeout is reduced to this value, because the protocol cannot
# express infinity.
LONGEST_SECONDS = 24 * 3600
# The maximum number of entries that one node can advertise. An entry is a worker, a process that supervises workers, or
# a system such as Ray.
MAX_RUNTIMES = 64
# The maximum number of entries (workers, their supervisors, or systems such as Ray) that one ordinary user can
# advertise on a node.
USER_RUNTIMES = MAX_RUNTIMES * 3 // 4
# The maximum number of commands and streams in progress on one connection. Each of them occupies an async task in the
# agent. Queries are answered without such a task, so they do not count.
IN_FLIGHT = 64
