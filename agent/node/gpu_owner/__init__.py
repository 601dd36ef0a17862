"""Rules for several agents on one machine: which agent owns each GPU, and how they share CPUs and memory.

A *system agent* runs as a process of its own, and an *embedded agent* runs inside a user's program. A *neighbour* is
another agent of the same cluster on the same machine. Only a GPU's *owner* grants claims on that GPU.

`daemon/gpu_ownership` and `daemon/machine_sharing` gather the facts and apply these rules.
"""
