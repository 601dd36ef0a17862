"""The values that describe a job, and the messages that its processes exchange. Nothing here does I/O."""
