"""One owner for each GPU, on a machine with several agents. `daemon/gpu_ownership` joins these parts."""
