"""The commands that run, list and control jobs, and the commands that publish and supervise workers."""
