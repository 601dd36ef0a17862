"""Lays the copies of a group of claims out over nodes."""
