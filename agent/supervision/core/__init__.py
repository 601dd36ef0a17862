"""The supervisor's decisions. Views and the time come in, and actions go out: no client, no thread and no clock.

Begin with `decisions`, whose header walks through one reconciliation, and keep `values` beside it. Then read the file
for your question:

    Which supervisor is active, and which revision and count apply?   roles, support
    What if this node is cut off?                                     isolation
    What has become of a worker, and which is the surplus?            following, sets
    Which start did a worker come from?                               origins
    When is a worker stopped?                                         stops, stop_first
    Where does a worker start, and what if no node is free?           planners, placing, failures
    Which node is best, and how do workers stay in different racks?   node_order, domains
    How does an update proceed, and when is it given up?              rollout
    How does a worker get, or keep, a fast GPU?                       fallback, moves
    When and where does an on-demand model load?                      waking, tries

`events` has the log entries, and the outbox in which all parts collect their actions.
"""
