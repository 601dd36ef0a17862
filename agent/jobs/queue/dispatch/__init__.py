"""Decides which task asks for claims next, and takes each granted task to its end.

dispatcher ─┬─ requests ── failing_nodes     before the grant: whose turn it is, and which nodes to avoid
            └─ prepare                       at the grant: the orders for the copies
"""

from .dispatcher import Dispatcher

__all__ = ["Dispatcher"]
