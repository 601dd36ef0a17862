"""Divides keys among a fixed number of stateful *slots*, which the processes of a program share. Only `pool` loads it.

A *member* is a process that offers to host slots, and is listed as a supervisor of the service. A *holder* is one
hosting of one slot, and is listed as a worker with a claim on the member's node. There is no coordinator, and members
exchange no messages: each reads the listing at its own agent, and acts only on its own slots.

    plan      the rules, as a function of the listing: who holds, takes and gives up each slot
    core      one member's memory and timers around the plan, without I/O
    member    connects the core to an agent
    hosting   holds one slot's claim and listing while the user's function runs
    slot      what that function gets, and how it runs in a thread or an event loop
    routing   `owner` and `call`
    retries   which errors of `send` are retried
    block     the arguments of `pool`, and its `with` and `async with` block
"""
