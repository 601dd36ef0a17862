"""Decides which task asks for claims next, and takes each granted task to its end.

dispatcher ─┬─ claim_requests                     before the grant: whose turn it is
            │     └─ avoidance ── failing_nodes   and which nodes to avoid
            └─ prepare_messages                   at the grant: the orders for the copies
"""

from .dispatcher import Dispatcher

__all__ = ["Dispatcher"]
