"""Frozen values of the protocol: identities, statuses, effects, settings. Imports no other package of shoal."""
