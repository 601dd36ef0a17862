"""Decides which task requests claims next, and runs each granted task until it ends.

dispatcher ─┬─ claim_requests                     before the grant: whose turn it is
            │     └─ avoidance ── failing_nodes   and which nodes to avoid
            └─ prepare_messages                   at the grant: the messages that prepare the copies
"""

from .dispatcher import Dispatcher

__all__ = ["Dispatcher"]
