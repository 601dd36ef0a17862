"""Monitors and stops a job's command: health checks, memory use, deadlines, and which process gets which signal."""
