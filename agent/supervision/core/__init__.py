"""Decides which workers a supervisor starts and stops. This package does no I/O, starts no thread and reads no clock.

A supervisor keeps a given number of workers of one service running. The caller passes in a *view*, which is a snapshot
of the service's workers and supervisors, and the current time. It gets back a list of actions to carry out.

Begin with `reconciler`, whose docstring walks through one reconciliation, and keep `values` beside it. Then read the
file for your question:

    Which supervisor is active, and which revision and count apply?   roles
    What if this node is cut off from the cluster?                    isolation
    What has become of a worker, and which workers are surplus?       worker_tracker, worker_sets
    Which start request did a worker come from?                       start_origins
    When is a worker stopped?                                         stopper, stop_first
    Where does a worker start, and what if no node is free?           planners, plan_values, starter, node_failures
    Which node is best, and how do workers stay in different racks?   node_order, domains
    How does a rolling update proceed, and when is it aborted?        rollout
    How does a worker get, or keep, a fast GPU?                       gpu_affinity, gpu_moves
    How do workers spread out again after a drain?                    spread_moves, free_times
    When and where does an on-demand model load?                      on_demand, load_attempts

`events` has the log entries, and the outbox in which all components collect their actions.
"""
