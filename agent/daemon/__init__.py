"""The agent process: constructs the agent's components, runs them in one nursery, and stops them in order."""
