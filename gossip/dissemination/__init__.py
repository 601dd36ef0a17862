"""Spreads updates through the cluster: members' statuses, the data that they publish, and their load figures."""
