"""Keeps the name that the package `inputs` had in release 0.15, because pickles name two of its modules.

Release 0.15 can load `AgentSituation` and `SummaryRecord` only from here, so later releases write these paths too.
"""
