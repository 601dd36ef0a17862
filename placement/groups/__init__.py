"""Decides how to distribute a group (several copies of one claim, granted all or none) over nodes."""
