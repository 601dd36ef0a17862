"""Stands in for vLLM's GPU worker, so that the proxy can be tested with a real vLLM server without a GPU.

The forward pass sleeps and returns a fixed token. The worker loads no weights, and has no KV cache.
"""

import os
import time
from pathlib import Path

from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker.worker_base import CompilationTimes, WorkerBase

STEP_SECONDS, TOKEN, LARGEST_CONTEXT = 0.05, 1000, 4096


class PacedWorker(WorkerBase):
    def _skip(self, *_arguments, **_keywords):
        pass

    init_device = initialize_from_config = update_max_model_len = reset_encoder_cache = _skip
    probe_forward = execute_dummy_batch = take_draft_token_ids = get_kv_connector_handshake_metadata = _skip

    def get_kv_cache_layer_configs(self):
        return {}

    def get_supported_kv_cache_layouts(self):
        return ["LBHNC"]

    def get_supported_tasks(self):
        return ("generate",)

    def compile_or_warm_up_model(self):
        return CompilationTimes(0.0, 0.0)

    def load_model(self, **_keywords):
        if self.model_config.max_model_len > LARGEST_CONTEXT:
            raise MemoryError("the GPU is too small for this context")
        Path("engine.pid").write_text(str(os.getpid()))

    def execute_model(self, scheduler_output):
        requests = list(scheduler_output.num_scheduled_tokens)
        if requests:
            # A test can create the file `crawl` to slow generation to 2 s for each token. That keeps a response
            # streaming until a replacement server has started, even on a busy machine.
            time.sleep(2 if Path("crawl").exists() else STEP_SECONDS)
        return ModelRunnerOutput(req_ids=requests, sampled_token_ids=[[TOKEN] for _ in requests])
