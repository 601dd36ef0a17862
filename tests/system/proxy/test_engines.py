"""The recipes of "Serve a model" with vLLM and with a trained model, both from `deploy/heavy`.

The commands run without `--install`, in a network namespace, beside an agent whose GPUs are only labels.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pages
import pytest

from tests.deadlines import PATIENCE

pytestmark = [pytest.mark.big, pytest.mark.root, pytest.mark.needs("curl")]

GUIDE = "docs/guides/serve.md"
# vLLM computes for about a minute before it listens, and a loaded machine multiplies that.
LOAD_SECONDS = 900
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]


def heavy(name):
    if not (path := pages.TREE / ".venv/heavy" / name).exists():
        pytest.skip(f"needs {name} of deploy/heavy")
    return path


def recipe(words):
    """Returns the guide's first command with these words."""
    lines = (line for block in pages.blocks(pages.read(GUIDE)) for line in block.text.replace("\\\n", "").splitlines())
    return next(line for line in lines if words in line).removeprefix("$ ").replace(" --install", "")


class Box:
    """One machine, and the shell of its user."""

    def __init__(self, agent, start, eventually, directory):
        self._agent, self._start, self._eventually = agent, start, eventually
        self.variables = {"HOME": str(directory), "XDG_STATE_HOME": str(directory / "state")}

    def begin(self, line):
        return self._start(self._agent, "bash", "-c", f"exec env {line}", **self.variables)

    def run(self, line):
        process = self.begin(line)
        assert process.wait(LOAD_SECONDS) == 0, process.said()
        return process.said()

    def until(self, pattern, process):
        self._eventually(
            lambda: re.search(pattern, process.said()) or process.poll() is not None, pattern, LOAD_SECONDS
        )
        assert re.search(pattern, process.said())
        return process

    def supervise(self, line):
        supervisor = self.until("is ready|exit code", self.begin(line))
        assert "is ready" in supervisor.said(), self.run(f"shoal logs {self.service()['name']}")
        return supervisor

    def service(self):
        return self._agent.call("services")["services"][0]

    def workers(self):
        return self._agent.call("workers")["workers"]


def post(path, **body):
    headers = '-H "Authorization: Bearer $(cat key)" -H "Content-Type: application/json"'
    return f"curl -sN {headers} http://127.0.0.1:8080/v1/{path} -d '{json.dumps(body)}'"


@pytest.fixture
def box(spread_out, network, start, eventually, directory):
    labels = {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 24564, "cpu_count": 16, "ram_mb": 65536}
    (agent,) = spread_out("box", labels=labels)
    (directory / "key").write_text("0123456789abcdef\n")
    yield Box(agent, start, eventually, directory)
    # Workers outlive their supervisor and their agent.
    while pids := subprocess.check_output(["ip", "netns", "pids", network.hosts["box"].namespace]).split():
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)


@pytest.mark.needs("llama-server", "ollama")
def test_chat_example_of_the_guide_gets_a_correct_answer_from_a_real_model(box, directory):
    for name in "model.gguf", "embed.gguf":
        (directory / name).symlink_to(heavy("models/smol.gguf"))
    box.variables |= {"LLAMA_ARG_THREADS": "1", "OLLAMA_NO_CLOUD": "1", "OLLAMA_MODELS": str(heavy("models/ollama"))}
    box.supervise(recipe("supervise chat"))
    box.supervise("LLAMA_ARG_POOLING=mean " + recipe("supervise embed"))  # a real embedder's file names its pooling
    box.supervise(recipe("ollama serve"))
    box.until("serving", box.begin(recipe("proxy chat embed coder")))

    (example,) = (block.text for block in pages.blocks(pages.read(GUIDE)) if block.language == "python")
    (directory / "example.py").write_text(example)
    assert "Paris" in box.run(f"'{heavy('bin/python')}' example.py")
    assert "Paris" in box.run(post("chat/completions", model="coder", messages=QUESTION, temperature=0, max_tokens=12))
    embedded = json.loads(box.run(post("embeddings", model="embed", input="word " * 600)))
    assert embedded["usage"]["prompt_tokens"] > 512


def test_supervised_vllm_is_managed_through_start_streaming_update_crash_and_hang(box, directory, eventually):
    """One story, because each of its four starts takes long."""

    def signal_engine(number):
        os.kill(int((directory / "engine.pid").read_text()), number)

    (directory / "smol").symlink_to(heavy("models/smol"))
    (directory / "vllm").symlink_to(heavy("vllm/bin/vllm"))
    box.variables |= {
        "PYTHONPATH": str(Path(__file__).with_name("vllm_plugin")),
        "PYTHONDONTWRITEBYTECODE": "",  # vLLM is installed without bytecode, so only the first start should compile
        "HF_HUB_OFFLINE": "1",
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_HOST_IP": "127.0.0.1",
        "VLLM_WORKER_MULTIPROC_METHOD": "fork",  # saves the engine process its imports
    }
    line = 'PATH="$PWD:$PATH" ' + recipe("vllm serve").replace("Qwen/Qwen3-8B", "./smol").replace("32768", "2048")
    chat = post("chat/completions", model="chat", messages=QUESTION, stream=True, max_tokens=500)

    # 1. A start is no failure, however long it takes, and vLLM accepts the guide's request.
    supervisor = box.supervise(line)
    box.until("serving", box.begin(recipe("proxy chat")))
    assert json.loads(box.run(recipe("/v1/completions")))["usage"]["completion_tokens"] == 9
    assert box.service()["failure"] is None

    # 2. A frozen engine passes /health, so only its clients show that it hangs.
    signal_engine(signal.SIGSTOP)
    clients = [box.begin(f"{chat} --max-time 15") for _ in range(12)]
    assert {client.wait(PATIENCE) for client in clients} == {28}
    eventually(lambda: "hangs or is too slow" in box.run("shoal workers chat"))
    assert box.service()["level"] == "ok"
    signal_engine(signal.SIGCONT)
    box.run(recipe("/v1/completions"))
    eventually(lambda: not box.service()["slow"])

    # 3. A rolling update lets a stream finish.
    (directory / "crawl").touch()
    stream, (old,) = box.until("data:", box.begin(chat)), box.workers()
    supervisor.terminate()
    line = line.replace("--health /health", "--update --health /health_generate")
    supervisor = box.until(f"stops {old['instance']}", box.begin(line))
    eventually(lambda: len(box.workers()) == 1)
    assert stream.poll() is None
    (directory / "crawl").unlink()
    assert '"finish_reason":"length"' in box.until("DONE", stream).said()
    (new,) = box.workers()
    assert new["instance"] != old["instance"]

    # 4. In a crash loop, the job and vLLM's own error are shown, and the sound worker stays.
    eventually(lambda: old["claim_id"] not in box.run("shoal claims -o json"), "a free GPU", LOAD_SECONDS)
    supervisor.terminate()
    supervisor = box.until("exit code 1", box.begin(line.replace("2048", "8192")))
    eventually(lambda: "job 3 on box: exit code 1" in box.run("shoal workers chat"))
    assert supervisor.wait(LOAD_SECONDS) != 0
    assert "MemoryError: the GPU is too small" in supervisor.said()
    assert [each["instance"] for each in box.workers() if each["state"] == "ready"] == [new["instance"]]

    # 5. /health_generate finds a frozen engine. Its late 503s do not make the worker ready again.
    signal_engine(signal.SIGSTOP)
    eventually(lambda: not box.service()["ready"])
    eventually(lambda: {each["state"] for each in box.workers()} != {"starting"}, "the worker's end", LOAD_SECONDS)
    assert not box.workers()
