"""Reserves resources for the callers of this agent: searches for nodes, waits in their queues, and renews claims.

This is the requester's side of a claim (a lease on resources). The side of the node that grants the claim is
`node/claims`. Start reading at `coordinator`, which uses `search` to find free capacity and `waitlist` to wait for
capacity. `renewer` keeps granted claims alive.

Terms used in this package:

- A *gang request* asks for several equal claims that are granted all together or not at all. Those claims form a
  *group*, and each of them is a *copy*.
- A *part* (`CopiesOnNode`) is one node, with the number of copies that the node is asked for.
- A *layout* is a distribution of a request's copies over nodes.
- Requests are *identical* if one user asks for the same resources with the same options, as in a parameter sweep.
- A *wait group* is a set of identical waiting requests.
- A *ticket* is the entry of a wait group in one node's wait queue.
- The *view* is what this agent knows about all nodes. The view comes by gossip, so it may be stale.
"""
