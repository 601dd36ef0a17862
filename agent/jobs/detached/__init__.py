"""The side of a submitted job on the node where it runs.

The user's job queue starts a *runner* on each node that it uses. The runner forks a *keeper* for each *copy* (rank) of
a job; the keeper holds the claim and runs the command. Keepers outlive their runner, and record their status in files.
"""
