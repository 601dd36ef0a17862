"""The users who call this agent: their identity, their permissions, and their shares of the agent's limits."""
