"""A placement request (task, options and policy), and the parsers that derive a task's needs from its description."""
