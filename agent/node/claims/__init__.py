"""Claims (leases on resources) of this node: the ledger, resource accounting, wait queue, storage and gossip."""
