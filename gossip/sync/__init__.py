"""Exchanges member tables between two nodes (a sync): to repair lost gossip, to join, and to catch up after a pause."""
