"""The public functions, and the conversion of their arguments to the one type of node and task that the rules read."""
