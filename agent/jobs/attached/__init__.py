"""Runs a job in the foreground for `shoal exec`: the caller's streams, terminal and signals pass through to it.

A job has one or more *copies*, which each run its command, and are numbered by *rank*. Each copy has a *keeper*, the
process that holds its claim and runs the command. `job_starter` reserves the claims, and `job_run` coordinates the
copies. A copy on this node is a `local_copy`. A `remote_copy` uses ssh to start a `relay` on its node, and talks to it
over a `link`.
"""
