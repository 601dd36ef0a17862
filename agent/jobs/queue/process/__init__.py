"""The queue as a process: how it starts, what it inherits, its lock and socket, and what starts it again."""
