"""Probes: functions that each detect one kind of hardware or software, through a `Reader` and `Facades`."""
