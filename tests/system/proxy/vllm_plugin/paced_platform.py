"""A fake vLLM platform, with which vLLM serves requests without a GPU or compiled kernels.

This module can be imported only in the virtual environment where vLLM is installed.
"""

from vllm.platforms.cpu import CpuPlatform


class PacedPlatform(CpuPlatform):
    @classmethod
    def check_and_update_config(cls, vllm_config):
        vllm_config.parallel_config.worker_cls = "paced_worker.PacedWorker"
        vllm_config.scheduler_config.async_scheduling = False

    @classmethod
    def import_kernels(cls):
        pass

    @classmethod
    def update_block_size_for_backend(cls, vllm_config):
        pass
