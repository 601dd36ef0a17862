"""Language models: their names, their memory estimates, and their run modes (on GPUs, offloaded or on CPUs)."""
