"""Raises the limit of open files, because each client of the local socket needs one."""

import resource

# The wanted soft limit. The default of 1024 protects programs that use select(2), which the agent does not. The hard
# limit can be a million, which would slow down child programs that close every possible descriptor.
WANTED = 16384


def raise_descriptor_limit() -> int:
    """Raises the soft limit of open files to `WANTED`, at most to the hard limit. Returns the resulting limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = WANTED if hard == resource.RLIM_INFINITY else min(hard, WANTED)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return soft
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except (OSError, ValueError):
        return soft  # macOS has another limit too
    return wanted
