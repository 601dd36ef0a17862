"""Disseminates updates to other members: the broadcast queue, sections, vitals."""
