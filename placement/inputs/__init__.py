"""The public placement functions, which convert their arguments to the node and task types that the rules use."""
