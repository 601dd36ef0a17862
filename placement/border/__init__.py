"""Keeps the name that the package `inputs` had in releases 0.14 and 0.15, because pickles name two of its modules.

Those releases can load `AgentSituation` and `SummaryRecord` only from here, so later releases write these paths too.
"""
