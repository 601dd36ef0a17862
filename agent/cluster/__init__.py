"""What an agent knows about other nodes: the cluster view, change events, known peers and `shoal doctor`."""
