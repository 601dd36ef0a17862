"""`shoal demo`: runs a cluster of five agents on this machine.

`demo` contains the steps of the demonstration, `processes` starts and stops the agents, and `caller` sends HTTP
requests to the demo's workers.
"""
