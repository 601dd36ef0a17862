"""The queries `find`, `place` and `explain`, for the socket, HTTP, embedded agents and replicas alike.

    JSON, msgpack --+                                        +-- `to_map`: the socket and HTTP
                    +-- arguments -- Query -- run -- Answer --+
    Python objects -+                                        +-- `embedding/in_memory.py`: result objects

Each query has one table of arguments, a frozen query on a `Snapshot`, and an answer with its final warnings. A replica
runs this code without an agent, so nothing here may import trio or the registry of calls.

To add an argument, such as `review` of `find`:

1. Add an `Argument` with a default to the query's table, such as `FIND_ARGUMENTS`. The socket, HTTP, embedded agents
   and replicas then accept it. For a rule about which nodes to choose, follow `client/placement_rules.py` instead.
2. Use it in the query's `search` or `answer`. If it makes the result depend on time or chance, tell `is_repeatable`, or
   clients will reuse the response.
3. Describe it in the docstring of the call's handler in `api/calls/placement.py`.
4. Add the keyword to the method in `client/methods/async_queries.py`, and run `tests/docs/blocking_methods.py`. Send it
   only if it differs from its default, because an older agent refuses an unknown argument. A flag goes into
   `cli/commands/placement.py`.
5. List it in `OTHER_OPTIONS` of `tests/integration/conditions/test_listed.py`, or, if it excludes nodes, add a
   `Condition` to `ways.py` there. Run `tests/docs/tables.py`.
"""
