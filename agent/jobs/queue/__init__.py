"""The queue of one user on one node: it stores submitted jobs, waits in line for them, and has runners start them.

    client ── server ── answers ─┬─ store
                        dispatch ┴─ waiters ── the local agent
                                 └─ links ── ssh ~~ runner

An attempt is stored before it is told to start, and its keeper notes the start on disk before it happens. So after any
crash, the node can say whether it began. Only an attempt that never began goes back to waiting.
"""
