"""The handlers of the calls in the agent's local API, with one module for each group of related calls.

`table.py` says which module declares which call. The docstring of a handler is shown to users in the OpenAPI document,
and its first paragraph also appears in the manual.
"""
