"""Helpers for threads, forks, imports, pickles and text, which know nothing about machines.

`agent` and `placement` use them too. They are in `capabilities` because both may import that folder.
"""
