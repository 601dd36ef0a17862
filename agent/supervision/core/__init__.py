"""The supervisor's decisions. Views and the time come in, and actions go out: no client, no thread and no clock.

Begin with `reconciler`, whose header walks through one reconciliation, and keep `values` beside it. Then read the file
for your question:

    Which supervisor is active, and which revision and count apply?   roles, compat
    What if this node is cut off?                                     isolation
    What has become of a worker, and which is the surplus?            worker_tracker, worker_sets
    Which start did a worker come from?                               start_origins
    When is a worker stopped?                                         stopper, stop_first
    Where does a worker start, and what if no node is free?           planners, starter, node_failures
    Which node is best, and how do workers stay in different racks?   node_order, domains
    How does an update proceed, and when is it given up?              rollout
    How does a worker get, or keep, a fast GPU?                       gpu_affinity, gpu_moves
    When and where does an on-demand model load?                      on_demand, load_attempts

`events` has the log entries, and the outbox in which all parts collect their actions.
"""
