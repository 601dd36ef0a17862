"""The probes' access to the machine (files, programs, HTTP, NVML, deadlines), and their results."""
