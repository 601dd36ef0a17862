"""Adapters that run submitit, Hydra, Dask, Ray and Thespian on shoal.

Each adapter needs its third-party library, which the package extra of the same name installs.
"""
