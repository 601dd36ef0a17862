"""The side of a submitted job on the node where it runs: the runner, and the files that outlive it."""
