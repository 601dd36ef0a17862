"""General helpers for threads, forks, imports, pickles and text. None of them is specific to capabilities.

The packages `agent` and `placement` use these helpers too. The helpers live here because both of those packages are
allowed to import `capabilities`.
"""
