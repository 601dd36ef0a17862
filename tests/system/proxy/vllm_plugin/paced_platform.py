"""A platform on which vLLM serves without a GPU or compiled kernels. Only vLLM's own environment can import this."""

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
