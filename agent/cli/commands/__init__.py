"""The commands of the `shoal` program, with one module for each group of related commands.

A module is imported only when one of its commands is used. `cli/table.py` says which module defines each command.
"""
