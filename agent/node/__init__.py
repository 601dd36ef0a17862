"""Stores and publishes the local node's own state: identity, hardware, labels, schedule, claims, history and keys."""
