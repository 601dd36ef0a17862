"""The keeper, which holds a job's claim on its node, and sets up and runs the job's command there."""
