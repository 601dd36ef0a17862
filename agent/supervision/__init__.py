"""Keeps a number of workers placed. It uses only the public client, and the agent never uses it.

`decisions` is the pure core, and `loop` connects it to an agent. `supervisor` is Python's `supervise`.
"""
