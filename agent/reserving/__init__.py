"""Reserves resources for the callers of this agent: searches for nodes, waits in their queues, and renews claims.

This is the requester's side of a claim. The side of the node that grants the claim is `node/claims`.
"""
