import json
import subprocess
import sys

import pytest
from shoal.agent.client.models.engine_jobs import (
    build_job_task,
    collect_job_warnings,
    model_server_variables,
    read_model_in_description,
)
from shoal.agent.errors import BadArgument, UsageError

VLLM = ["vllm", "serve", "me/m-8b", "-tp", "2", "--api-key", "secret"]
URL = "http://10.0.0.5:8000"
SERVED = {"model": "m", "node": "box", "engine": "vllm", "loaded": True, "url": URL, "loopback_only": False}


def task(command, model=None, context=None, calls=("models",), **demand):
    return build_job_task(command, model, context, demand, lambda: {"calls": calls})


def test_engine_command_is_analysed_unless_gpu_flags_override_it_or_the_agent_is_older():
    read = {"command": ["vllm", "serve", "--model=me/m-8b", "-tp=2"]}
    assert task(VLLM) == task(VLLM, cpus="4") == read
    assert task(VLLM, "other-8b", "8k", gpus=2) == read | {"model": "other-8b", "context_tokens": "8k"}
    assert [task(VLLM, gpus=0), task(VLLM, gpu_memory="8G"), task(VLLM, calls=()), task(["ollama", "serve"])] == [
        None
    ] * 4
    with pytest.raises(UsageError, match="--context"):
        task(["make"], context="8k")


def test_model_files_named_in_a_command_are_read_if_they_exist_locally(tmp_path):
    config = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "model.safetensors").write_bytes(bytes(2 << 20))
    assert (
        task(["vllm", "serve", str(tmp_path)])["model"] == read_model_in_description(f"vllm serve {tmp_path}")["model"]
    )
    assert (
        read_model_in_description(f"vllm serve {tmp_path}/elsewhere")
        == read_model_in_description(f"ollama run {tmp_path}")
        == {}
    )


def test_corrupt_model_file_fails_a_placement_query_but_not_a_job(tmp_path):
    (path := tmp_path / "m.gguf").write_bytes(b"GGUF")
    assert list(task(["llama-server", "-m", str(path)])) == ["command"]
    with pytest.raises(BadArgument, match=r"m\.gguf"):
        read_model_in_description(f"llama-server -m {path}")


def test_model_job_gets_the_server_url_and_a_warning_if_no_gpu_is_claimed():
    answer = {"claims": [{"gpus": []}], "need": {"way": "one_gpu"}, "served": SERVED}
    where, without = collect_job_warnings(answer, {})
    assert (URL in where, "no GPU is claimed" in without) == (True, True)
    assert collect_job_warnings(answer | {"claims": [{"gpus": [0]}]}, {}) == [where]
    assert model_server_variables(answer) == {"SHOAL_MODEL_URL": URL, "SHOAL_MODEL_NAME": "m"}
    assert model_server_variables({"served": SERVED | {"url": None}}) == model_server_variables({}) == {}
    assert collect_job_warnings({"claims": [{"gpus": []}]}, {}) == []
    assert collect_job_warnings(
        {"claims": [{"gpus": [0]}], "need": {"way": "one_gpu", "advice": "pass -c 8192"}}, {}
    ) == ["pass -c 8192"]


def test_non_engine_command_does_not_import_the_engine_command_table():
    program = "import sys, shoal.agent.client.models.engine_jobs as it\n"
    program += "it.build_job_task(['make'], None, None, {}, None); print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert "engine_commands" not in loaded


def test_engine_command_is_analysed_with_the_directory_and_environment_of_its_job(tmp_path, monkeypatch):
    monkeypatch.setenv("LLAMA_ARG_CTX_SIZE", "512")
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/model.safetensors").write_bytes(bytes(2 << 20))
    own = {"directory": bytes(tmp_path), "variables": {b"LLAMA_ARG_N_PARALLEL": b"2"}}
    vllm, llama = (
        build_job_task(command, None, None, {}, lambda: {"calls": ["models"]}, **own)
        for command in (["vllm", "serve", "./mine"], ["llama-server", "-m", "a.gguf"])
    )
    assert (vllm["model"]["weights_mb"], llama["command"]) == (2, ["llama-server", "-np=2", "-m=a.gguf"])


def test_advice_to_claim_a_gpu_is_added_to_a_warning_only_for_model_tasks():
    answer = {"claims": [{"gpus": []}], "warnings": ["a warning"]}
    assert collect_job_warnings(answer, {"copies": 3, "task": {"workload_class": "build"}}) == ["a warning"]
    assert collect_job_warnings(answer, {"task": {"model": "mine"}})[-1].endswith("add --gpus 1")
