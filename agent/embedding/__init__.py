"""Runs an agent inside another program, which this package calls the host program.

`embed` runs the agent in the program's trio loop, `agent_thread` in a thread, and `agent_process` in a child process.
`hosting` starts and stops it for all three. `replica` runs no agent. It copies a running agent's view of the cluster
into the program.
"""
