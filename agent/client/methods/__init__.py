"""The methods of all clients and embedded agents, independent of the transport.

shoal has both async and blocking clients, with the same methods. Each method is written by hand only once, as a
coroutine in one of the `async_*.py` files. The script tests/docs/blocking_methods.py generates two more files from
those:

- `blocking.py`: the same code, without `async` and `await`.
- `any_client.py`: only the signatures, as a typing protocol.

Generated code is needed because type hints cannot say that a method returns a value in one subclass and an awaitable in
another.

The table shows whether each group of methods is blocking or async in each kind of client:

| class | Client | aio.Client | EmbeddedAgent | ThreadedAgent |
|---|---|---|---|---|
| `Queries` | blocking | async | blocking | blocking |
| `ClaimCalls`, `Streams` | blocking | async | async | blocking |
| `SocketCalls` | blocking | async | | |
"""
