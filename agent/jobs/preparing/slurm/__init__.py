"""Scripts that were written for Slurm. `script` turns one into a job, with the help of the other modules."""
