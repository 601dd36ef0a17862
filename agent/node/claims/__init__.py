"""Grants claims (leases on resources) on this node, and keeps a queue of the requests that must wait.

Start with `claim_manager`, which ties the other modules together. The requesting side is the package `reserving`.
"""
