"""Identifies the users who call the agent's API, decides their permissions, and limits each user's resource use."""
