"""The keeper: the process that holds a job's claim (its lease on resources) on a node, and runs its command there."""
