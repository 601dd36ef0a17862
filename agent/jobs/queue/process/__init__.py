"""The job queue as a process: its launch, what it inherits, its lock and socket, and its restart after a crash."""
