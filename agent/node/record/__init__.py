"""Maintains this node's record: the labels and devices that the node gossips to the cluster."""
