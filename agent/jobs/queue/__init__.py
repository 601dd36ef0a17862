"""The job queue of one user on one node: it stores submitted jobs, requests their claims, and has them started.

    client ── server ── request_handler ─┬─ store
                               dispatch ─┴─ waiters ── the local agent
                                         └─ runner_links ── ssh ~~ runner

A *job* has one *task*, or many if it is an array. An *attempt* is one try of a task, with a *copy* for each claim. The
*runner* is the queue's process on a node, the *link* is the connection to it, and a *keeper* runs one copy there.

The queue stores an attempt before it sends the start message, and the keeper records the start on disk before it runs
the command. So after any crash, the node can say whether the attempt began. Only an attempt that never began goes back
to waiting.
"""
