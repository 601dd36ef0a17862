"""Stores the files that a node keeps across restarts, in a directory that no other user can replace."""
