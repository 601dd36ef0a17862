"""Gets claims (leases on a node's resources) for this agent's callers: searches nodes, queues, and renews."""
