"""Sums a one from each rank through NCCL."""

import torch
from torch import distributed

distributed.init_process_group("nccl")
total = torch.ones(1, device="cuda:0")
distributed.all_reduce(total)
print("sum", int(total.item()))
distributed.destroy_process_group()
