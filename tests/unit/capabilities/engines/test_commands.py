import shlex

import pytest
from shoal.capabilities.engines.commands import parse_engine_command


def read(line, **environ):
    return parse_engine_command(shlex.split(line), environ)


@pytest.mark.parametrize(
    "line",
    [
        "/opt/venv/bin/vllm serve m",
        "A=1 env -u B C=/x/llama-server nice -n 5 vllm serve m",
        "uv run --no-sync vllm serve --trust-remote-code m",
        "python3.12 /opt/venv/bin/vllm serve m",
        "conda run -n ml python -u -m vllm.entrypoints.openai.api_server --model=m",
        "llama serve -m m",
        "ollama run --keepalive 1h --think m why",
    ],
)
def test_vllm_command_is_recognized_behind_variable_assignments_and_wrappers(line):
    assert read(line).model == "m"


@pytest.mark.parametrize(
    "line",
    [
        "",
        "pkill llama-server",
        "echo vllm serve m",
        "python bench.py --backend llama-server -m m",
        "uv run bench.py vllm serve m",
        "ollama pull m",
        "vllm bench serve --model m",
    ],
)
def test_command_that_mentions_an_engine_without_serving_is_not_recognized(line):
    assert read(line) is None


def test_setting_precedence_is_flag_then_inline_assignment_then_environment():
    environ = dict.fromkeys(("LLAMA_ARG_CTX_SIZE", "LLAMA_ARG_PORT", "LLAMA_ARG_N_PARALLEL"), "1")
    command = read("LLAMA_ARG_CTX_SIZE=2 LLAMA_ARG_PORT=2 llama-server -c 3", **environ)
    assert command.settings == {"context": "3", "port": "2", "parallel": "1"}


@pytest.mark.parametrize(
    "line",
    [
        "HF_TOKEN=secret vllm serve m -tp 2 --api-key secret --new-flag=secret --max-model-len -1",
        "llama-server -hf me/m -fa --api-key secret --new-flag secret",
        "OLLAMA_NUM_PARALLEL=2 ollama run m secret --new-flag",
    ],
)
def test_redacted_command_keeps_its_settings_but_contains_no_secrets(line):
    command = read(line)
    again = parse_engine_command(command.words)
    assert (again.settings, again.unread) == (command.settings, ("--new-flag",))
    assert "secret" not in str(command.words)


@pytest.mark.parametrize(
    ("flags", "settings", "unread"),
    [
        ("--tensor-parallel 2 --gpu-mem=0.5", {"tensor_parallel": "2", "gpu_fraction": "0.5"}, ()),
        ("--tensor_parallel 2 --max-model 8k --trust-remote", {"tensor_parallel": "2", "context": "8k"}, ()),
        ("--no-enable-prefix-caching --no-enable-expert", {"expert_parallel": "off"}, ()),
        ("--limit-mm-per-prompt.image 2 --tokenizer t", {}, ()),
        ("--max 4 --config c.yaml --device cuda -t 2", {}, ("--max", "--config", "--device", "-t")),
        ("--data-parallel-size-local 2 --hf-overrides.a 1", {}, ("--data-parallel-size-local", "--hf-overrides.a")),
    ],
)
def test_flags_are_read_as_vllms_parser_reads_them(flags, settings, unread):
    command = read(f"vllm serve {flags} m")
    assert (command.settings, command.unread) == (settings | {"model": "m"}, unread)
    assert parse_engine_command(command.words).settings == command.settings


def test_llama_cpp_takes_no_shortened_flag():
    assert read("llama-server --ctx 8192").unread == ("--ctx",)
