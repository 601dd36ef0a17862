"""Reads the agent's settings from flags, environment variables and files, and validates them.

Start with `settings`, which declares every setting, and `config`, which merges the sources into a `Config`.
"""
