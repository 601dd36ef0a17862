"""small.py LIBRARY: keeps 256 MiB on the GPU with the library's default settings, until its input ends."""

import sys

match sys.argv[1]:
    case "torch":
        import torch

        kept = torch.ones(1 << 28, dtype=torch.uint8, device="cuda")
    case "jax":
        import jax

        kept = jax.device_put(jax.numpy.ones(1 << 28, "uint8"), jax.devices("gpu")[0]).block_until_ready()
    case _:
        import cupy

        kept = cupy.ones(1 << 28, "uint8")
print("holding", flush=True)
sys.stdin.read()
