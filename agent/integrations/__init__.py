"""submitit, Hydra, Dask, Ray and Thespian on shoal. Each module needs its library: the extra of the same name."""
