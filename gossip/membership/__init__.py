"""Merges member statuses from other nodes into the table: suspicion, refutation, unknown senders, leaving."""
