"""Runs scripts that were written for Slurm. The module `script` turns such a script into a job, and uses the others."""
