"""The full-screen terminal interface of `shoal top`.

`state` holds the data and handles keys, `frame` and `amounts` render text, and only `screen` touches the terminal.
"""
