"""What a keeper decides about its command: if it serves, when it gets a signal, and which of its processes do."""
