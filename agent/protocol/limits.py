"""Limits that an agent enforces, and that its clients must know."""

# The longest timeout of a request, in seconds. A longer timeout is reduced to this value, because the protocol cannot
# express infinity.
LONGEST_SECONDS = 24 * 3600
# The maximum number of workers, supervisors and other runtimes (such as Ray) that can be published on one node.
MAX_RUNTIMES = 64
# The maximum number of workers, supervisors and other runtimes that one ordinary user can publish on a node.
USER_RUNTIMES = MAX_RUNTIMES * 3 // 4
# The maximum number of commands and streams that may run at once on one connection, because each needs a task in the
# agent. Queries need no task, so they do not count.
IN_FLIGHT = 64
