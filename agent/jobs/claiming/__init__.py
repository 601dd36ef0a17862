"""Requests a job's claims from the agent, and remembers the nodes on which the job could not start."""
