"""The methods of all clients and embedded agents, independent of the transport.

Each method is written once, as a coroutine in one of the `async_` modules. `blocking` has the same methods without
`async`, and `any_client` has their signatures. tests/docs/blocking_methods.py generates those two modules, because
Python's type hints cannot say that a method returns a value in one subclass and an awaitable in another.

The table shows whether each group of methods is blocking or async in each kind of client:

| class | Client | aio.Client | EmbeddedAgent | ThreadedAgent |
|---|---|---|---|---|
| `Queries` | blocking | async | blocking | blocking |
| `ClaimCalls`, `Streams` | blocking | async | async | blocking |
| `SocketCalls` | blocking | async | | |
"""
