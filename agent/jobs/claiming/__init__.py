"""Requests a job's claims (leases on resources) from the agent, and tracks the nodes on which it failed to start."""
