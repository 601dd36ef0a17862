"""Limits that an agent enforces, and that its clients must know."""

# Limit of a request's deadline in seconds. Longer timeouts are cut to this, because infinity cannot be sent.
LONGEST_SECONDS = 24 * 3600
# Limit of the workers, supervisors and other runtimes on a node. One ordinary user may take three quarters of it.
MAX_RUNTIMES = 64
USER_RUNTIMES = MAX_RUNTIMES * 3 // 4
# Limit of running commands and streams on one connection, because each needs a task in the agent. Queries need none.
IN_FLIGHT = 64
