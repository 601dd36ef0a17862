import attrs
import pytest
from shoal.capabilities.engines.model_shape import ModelShape
from shoal.capabilities.engines.state import StoredModel
from shoal.capabilities.probes.access.http import HttpAnswer
from shoal.capabilities.probes.software.engines import join_within_label_limit
from shoal.capabilities.probes.software.ollama import parse_ollama_host
from shoal.capabilities.survey import detect, sample_engines

OLLAMA = "http:GET http://127.0.0.1:11434/api/version"
PS = "http:GET http://127.0.0.1:11434/api/ps"


def test_models_loaded_in_ollama_are_reported_with_vram_and_expiry(fake_machine):
    models = [
        {"name": "qwen2.5:7b", "size_vram": 5 * 2**30, "expires_at": "2025-10-09T08:53:20.12345Z"},
        {"name": "llama3.1:8b", "size_vram": 0, "expires_at": "2318-01-01T00:00:00Z"},
        {"name": "bad\x00name"}, {"name": 5}, "x", None,
    ]  # fmt: skip
    machine = fake_machine(
        {OLLAMA: {"status": 200, "json": {"version": "0.5.7"}}, PS: {"status": 200, "json": {"models": models}}}
    )
    found = detect(machine.reader, machine.facades)
    assert found.engines["models_resident"] == "llama3.1:8b,qwen2.5:7b"
    assert found.engines["ollama_running"] is True
    assert found.record.get("tool_ollama_version") == "0.5.7"
    by_name = {model.name: model for model in found.models}
    assert by_name["qwen2.5:7b"].vram_mb == 5120
    assert by_name["qwen2.5:7b"].expires_at == 1_760_000_000
    assert (by_name["llama3.1:8b"].expires_at, by_name["llama3.1:8b"].warmth_at(0)) == (None, 1), "keep_alive=-1"


@pytest.mark.parametrize(
    "answer",
    [
        {"status": 404, "json": None},
        {"status": 200, "json": []},
        {"status": 200, "json": {"version": 5}},
        {"error": "EPIPE"},
    ],
)
def test_other_server_on_the_ollama_port_is_not_detected_as_ollama(detected, answer):
    facts = detected({OLLAMA: answer})
    assert facts["ollama_running"] is False
    assert facts["models_resident"] == ""


@pytest.mark.parametrize(
    "answer", [{"status": 500}, {"error": "ECONNREFUSED"}, {"status": 200, "json": {"models": "x"}}]
)
def test_models_resident_is_omitted_when_listing_ollamas_models_fails(detected, answer):
    facts = detected({OLLAMA: {"status": 200, "json": {"version": "0.5.7"}}, PS: answer})
    assert facts["ollama_running"] is True
    assert "models_resident" not in facts


@pytest.mark.parametrize(
    ("value", "address"),
    [
        ("", "http://127.0.0.1:11434"), ("0.0.0.0", "http://127.0.0.1:11434"), (":9000", "http://127.0.0.1:9000"),
        ("10.1.2.3", "http://10.1.2.3:11434"), ("10.1.2.3:8000", "http://10.1.2.3:8000"), ("[::]:8000", "http://[::1]:8000"),
        ("http://gpu.lan:8000/", "http://gpu.lan:8000"), ("http://x", "http://x:80"), ("::1", "http://[::1]:11434"),
        ("[::1]", "http://[::1]:11434"), ("host:99999", "http://host:11434"), ("a b\r\nc", "http://127.0.0.1:11434"),
        ('"127.0.0.1:8080"', "http://127.0.0.1:8080"), ("::", "http://[::1]:11434"),
    ],
)  # fmt: skip
def test_ollama_host_variable_is_parsed_into_a_url(value, address):
    assert parse_ollama_host(value) == address


@pytest.mark.parametrize(
    "given",
    [
        {"env:OLLAMA_HOST": "127.0.0.1:8000"},
        {
            "/proc/77/comm": "ollama\n",
            "/proc/77/cmdline": "ollama\0serve\0",
            "/proc/77/environ": "A=b\0OLLAMA_HOST=:8000\0",
        },
        {"/proc/7/comm": "ollama\n", "/proc/7/cmdline": "ollama\0start\0", "/proc/7/environ": "OLLAMA_HOST=:8000\0"},
        {"/etc/systemd/system/ollama.service": '[Service]\nEnvironment="PATH=/bin" "OLLAMA_HOST=0.0.0.0:8000"\n'},
        {
            "/etc/systemd/system/ollama.service": "[Service]\nEnvironment=OLLAMA_HOST=:1\n",
            "/etc/systemd/system/ollama.service.d/override.conf": '[Service]\nEnvironment="OLLAMA_HOST=:8000"\n',
        },
    ],
)
def test_ollama_is_queried_at_the_address_in_ollama_host(detected, given):
    url = "http:GET http://127.0.0.1:8000/api/version"
    assert detected(given | {url: {"status": 200, "json": {"version": "0.5.7"}}})["ollama_running"] is True


def llama(*arguments, pid=100, environ=""):
    return {
        f"/proc/{pid}/comm": "llama-server\n",
        f"/proc/{pid}/cmdline": "\0".join(("llama-server", *arguments)) + "\0",
        f"/proc/{pid}/environ": environ,
    }


@pytest.mark.parametrize(
    ("given", "port", "models"),
    [
        (llama("-m", "/m/a.gguf"), 8080, "a"),
        (llama("--port=9000", "--model=/m/b-00001-of-00003.gguf"), 9000, "b"),
        (llama("--port", "0", "-m", "x.gguf"), None, "x"),
        (llama("--port"), 8080, ""),
        (llama("-m", "/m/a.gguf", "--alias", "gpt-oss"), 8080, "gpt-oss"),
        (llama("-m", "/m/a.gguf", "--alias", "x, y"), 8080, "x,y"),
        (llama("-hf", "ggml-org/gemma-3:Q4"), 8080, "ggml-org/gemma-3:Q4"),
        (llama(environ="LLAMA_ARG_PORT=7000\0LLAMA_ARG_MODEL=/m/c.gguf\0"), 7000, "c"),
        (llama("-m", "z.gguf", pid=900) | llama("--port", "1234", "-m", "y.gguf", pid=20), 1234, "y,z"),
    ],
)
def test_llama_server_port_and_model_are_read_from_its_command_line(detected, given, port, models):
    facts = detected(given)
    assert facts["llama_server_running"] is True
    assert facts.get("llama_server_port") == port
    assert facts["models_resident"] == models


@pytest.mark.parametrize(
    "given",
    [
        {"/proc/5/comm": "llama-server\n", "/proc/5/cmdline": ""},
        {"/proc/5/comm": "bash\n", "/proc/5/cmdline": "bash\0llama-server\0"},
        {"/proc/5/comm": {"errno": "ESRCH"}},
    ],
)
def test_zombie_vanished_or_unrelated_process_is_not_detected_as_llama_server(detected, given):
    facts = detected(given)
    assert facts["llama_server_running"] is False
    assert "llama_server_port" not in facts


@pytest.mark.parametrize(("second_process", "is_read"), [("kthreadd", False), ("bash", True)])
def test_the_children_of_pid_2_are_skipped_only_if_they_are_kernel_threads(detected, second_process, is_read):
    given = {"/proc/2/comm": f"{second_process}\n", "/proc/2/task/2/children": "3 100 "}
    assert detected(given | llama("-m", "/m/a.gguf", pid=100))["llama_server_running"] is is_read
    assert detected(given | llama("-m", "/m/a.gguf", pid=10))["llama_server_running"] is True


def test_names_past_the_label_length_limit_are_dropped_instead_of_truncated():
    names = [f"model-{number:03}-{'x' * 60}" for number in range(10)]
    assert join_within_label_limit(names).split(",") == names[:3]


def test_llama_server_with_a_hidden_process_is_detected_on_its_default_port(detected):
    url = "http:GET http://127.0.0.1:8080/v1/models"
    models = {"object": "list", "data": [{"id": "/models/qwen3-8b.gguf", "owned_by": "llamacpp"}]}
    facts = detected({url: {"status": 200, "json": models}})
    assert (facts["llama_server_running"], facts["llama_server_port"]) == (True, 8080)
    assert facts["models_resident"] == "qwen3-8b"
    other = {"data": [{"id": "gpt", "owned_by": "vllm"}]}
    assert detected({url: {"status": 200, "json": other}})["llama_server_running"] is False


def test_sample_engines_reports_running_engines_without_a_full_detection(fake_machine):
    machine = fake_machine(llama("-m", "/m/a.gguf"))
    found = sample_engines(machine.reader, machine.facades)
    assert found.facts["llama_server_running"] is True
    assert [(model.name, model.engine) for model in found.models] == [("a", "llama-server")]


def process(pid, *arguments, parent=1):
    files = {"comm": f"{arguments[0]}\n", "cmdline": "\0".join(arguments), "status": f"PPid:\t{parent}\nUid:\t0\t0\n"}
    return {f"/proc/{pid}/{name}": text for name, text in files.items()}


def listening(*ports):
    rows = (f"0: 0100007F:{port:04X} 00000000:0000 0A 0:0 0:0 0 0 0 {port}00" for port in ports)
    return {"/proc/net/tcp": "\n".join(("header", *rows))}


def test_llama_server_process_started_by_ollama_is_not_reported_as_a_separate_engine(detected):
    child = process(8, "llama-server", "--model", "/models/blobs/sha256-11e2", "--port", "38715", parent=7)
    for given in (process(7, "ollama", "serve") | child, child):
        facts = detected(given)
        assert (facts["llama_server_running"], facts["models_resident"]) == (False, "")


@pytest.mark.parametrize(
    ("given", "port"),
    [
        (listening(22, 39089) | {"/proc/7/fd/3": {"symlink": "socket:[3908900]"}}, 39089),
        (listening(22, 9931) | {"/proc/7/fd": {"errno": "EACCES"}}, 9931),
        (listening(22), None),
    ],
)
def test_llama_server_port_is_read_from_its_listening_socket(detected, given, port):
    facts = detected(process(7, "llama", "serve", "-m", "a.gguf") | given)
    assert (facts["llama_server_running"], facts.get("llama_server_port")) == (True, port)
    assert detected(process(7, "llama", "cli", "-m", "a.gguf") | given)["llama_server_running"] is False


def test_llama_server_in_router_mode_reports_only_loaded_models_if_its_api_responds(detected):
    states = {"a": "loaded", "b": "unloaded", "c": "loading"}
    data = [{"id": name, "aliases": [], "owned_by": "llamacpp", "status": {"value": states[name]}} for name in states]
    answer = {"http:GET http://127.0.0.1:8080/v1/models": {"status": 200, "json": {"data": data}}}
    processes = process(7, "llama-server", "--models-dir", "/m")
    for pid, name in ((5, "a"), (9, "c")):
        processes |= process(pid, "llama-server", "--port", "48297", "--alias", name, parent=7)
    for given, models in ((answer, "a"), (answer | processes, "a"), (processes, "a,c")):
        facts = detected(given)
        assert (facts["llama_server_port"], facts["models_resident"]) == (8080, models)


# The keys are those in the answers of ollama 0.24.
INFO = {
    "general.architecture": "llama", "general.parameter_count": 70553706560, "llama.attention.head_count": 64,
    "llama.attention.head_count_kv": 8, "llama.block_count": 80, "llama.context_length": 131072,
    "llama.embedding_length": 8192, "tokenizer.ggml.tokens": None,
}  # fmt: skip


class Ollama:
    """A server with models on its disk. `infos`: the `model_info` of each; None makes the question fail."""

    def __init__(self, fake_machine):
        self._pretend, self._facts, self.asked, self.shown, self.files = fake_machine, None, [], {}, {}

    def stored(self, infos, **more):
        def show(_url, body):
            self.asked.append(body["model"])
            return HttpAnswer(200 if infos[body["model"]] else 500, {"model_info": infos[body["model"]], **self.shown})

        details = {"size": 40551 << 20, "details": {"quantization_level": "Q4_K_M"}}
        tags = {"models": [{"name": name, "digest": f"of {name}", **details, **more} for name in infos]}
        answers = {OLLAMA: {"version": "0.24.0"}, PS: {"models": [{"name": "z"}]}, PS.replace("/ps", "/tags"): tags}
        machine = self._pretend(self.files | {url: {"status": 200, "json": body} for url, body in answers.items()})
        self._facts = sample_engines(machine.reader, attrs.evolve(machine.facades, http_post=show), self._facts)
        return self._facts.store.models


def test_ollama_model_details_are_cached_but_failed_lookups_are_retried(fake_machine):
    ollama = Ollama(fake_machine)
    whole, vague = ollama.stored({"a": INFO, "b": None})
    assert vague == StoredModel(name="b", engine="ollama", size_mb=40551, quantisation="Q4_K_M")
    shape = {"layers": 80, "heads": 64, "kv_heads": 8, "key_length": 128, "value_length": 128, "context": 131072}
    assert whole == attrs.evolve(
        vague, name="a", parameters=70553706560, **shape, shape=ModelShape(64, 81920, 81920, width=8192)
    )
    assert [model.layers for model in ollama.stored({"a": INFO, "b": INFO, "c": INFO})] == [80] * 3
    ollama.stored({"a": INFO}, digest="new")
    assert ollama.asked == ["a", "b", "c", "b", "a"]


@pytest.mark.parametrize(("value", "kv_heads"), [(None, None), ([0, 8, 0], 3), ("8", None), (-1, None), (2**70, None)])
def test_kv_head_count_is_averaged_for_a_list_and_omitted_if_invalid(fake_machine, value, kv_heads):
    (model,) = Ollama(fake_machine).stored({"a": INFO | {"llama.attention.head_count_kv": value}})
    assert model.kv_heads == kv_heads


def test_ollama_model_gets_its_context_length_and_attention_key_size_detected(fake_machine):
    ollama = Ollama(fake_machine)
    ollama.shown["parameters"] = 'stop      "<end>"\nnum_ctx   16384'
    ollama.shown["tensors"] = [{"name": f"blk.{at}.attn_k.weight", "shape": [8192, 256]} for at in (3, 7)]
    (model,) = ollama.stored({"a": INFO | {"llama.attention.head_count_kv": None}})
    assert (model.default_context, model.shape.keys) == (16384, 512)


def test_ollama_model_list_is_capped_at_64_and_omits_cloud_models(fake_machine):
    ollama = Ollama(fake_machine)
    assert (ollama.stored({"a": INFO}, remote_host="https://cloud.example"), ollama.asked) == ((), [])
    models = ollama.stored(dict.fromkeys([*map(str, range(99)), "z"], INFO))
    assert (len(models), models[0].name) == (64, "z")


@pytest.mark.parametrize(
    ("environ", "settings"), [({"errno": "EACCES"}, (16384, "q8_0")), ("OLLAMA_CONTEXT_LENGTH=512\0", (512, None))]
)
def test_ollama_settings_come_from_the_systemd_unit_if_its_environment_is_unreadable(fake_machine, environ, settings):
    ollama = Ollama(fake_machine)
    ollama.files = process(7, "ollama", "serve") | {
        "/proc/7/environ": environ,
        UNIT: "[Service]\nEnvironment=OLLAMA_CONTEXT_LENGTH=1 OLLAMA_KV_CACHE_TYPE=q8_0\n",
        "/etc/systemd/system/ollama.service.d/override.conf": '[Service]\nEnvironment="OLLAMA_CONTEXT_LENGTH=16384"\n',
    }
    (model,) = ollama.stored({"a": INFO})
    assert (model.default_context, model.cache_type) == settings


UNIT = "/etc/systemd/system/ollama.service"


@pytest.mark.parametrize(
    ("lines", "context", "is_unknown"),
    [
        ("EnvironmentFile=/etc/a.env\nEnvironment=OLLAMA_CONTEXT_LENGTH=1", 8192, False),
        ("EnvironmentFile=-/etc/*.env", 512, False),
        ("Environment=OLLAMA_CONTEXT_LENGTH=1\nEnvironmentFile=-/etc/missing", 1, False),
        ("EnvironmentFile=/etc/a.env\nEnvironmentFile=", None, False),
        ("Environment=A=b \\\n  OLLAMA_CONTEXT_LENGTH=1", 1, False),
        ("Environment=OLLAMA_CONTEXT_LENGTH=1\nEnvironmentFile=/etc/secret", None, True),
    ],
)
def test_ollama_settings_follow_the_environment_files_of_its_unit(fake_machine, lines, context, is_unknown):
    ollama = Ollama(fake_machine)
    ollama.files = {
        UNIT: f"[Service]\n{lines}\n",
        "/etc/a.env": '#OLLAMA_CONTEXT_LENGTH=2\nOLLAMA_CONTEXT_LENGTH="8192"\n',
        "/etc/b.env": "OLLAMA_CONTEXT_LENGTH=512",
        "/etc/secret": {"errno": "EACCES"},
    }
    (model,) = ollama.stored({"a": INFO})
    assert (model.default_context, model.has_unknown_settings) == (context, is_unknown)


@pytest.mark.parametrize(
    ("drop_in", "context"),
    [
        ("Environment=OLLAMA_CONTEXT_LENGTH=2", 1),
        ("[Unit]\nEnvironment=OLLAMA_CONTEXT_LENGTH=2", 1),
        ("[service]\nEnvironment=", 1),
        ("[Service]\nNice=1\n[Install]\nEnvironment=OLLAMA_CONTEXT_LENGTH=2", 1),
        ("[Unit]\n [Service] \n# a comment \\\nEnvironment=A=b \\\n;another\n OLLAMA_CONTEXT_LENGTH=2", 2),
        ("\N{BYTE ORDER MARK}[Service]\r\nEnvironment=A=b \\\r\n OLLAMA_CONTEXT_LENGTH=2\r\n", 2),
    ],
)
def test_only_the_service_section_of_a_drop_in_sets_ollamas_variables(fake_machine, drop_in, context):
    ollama = Ollama(fake_machine)
    ollama.files = {UNIT: "[Service]\nEnvironment=OLLAMA_CONTEXT_LENGTH=1\n", f"{UNIT}.d/override.conf": drop_in}
    assert ollama.stored({"a": INFO})[0].default_context == context


def test_ollama_gives_a_serial_architecture_one_slot(fake_machine):
    ollama = Ollama(fake_machine)
    ollama.files = {UNIT: "[Service]\nEnvironment=OLLAMA_NUM_PARALLEL=4\n"}
    models = ollama.stored({"a": INFO, "b": {"general.architecture": "qwen3vl"}})
    assert [model.parallel for model in models] == [4, 1]


def test_vllm_model_that_is_named_by_a_long_path_is_listed(fake_machine):
    path = "/home/ann/.cache/huggingface/hub/models--acme--" + "long-" * 12 + "/snapshots/" + "0" * 40
    answer = {"status": 200, "json": {"data": [{"id": path, "owned_by": "vllm"}]}}
    machine = fake_machine({"http:GET http://127.0.0.1:8000/v1/models": answer})
    assert [model.name for model in sample_engines(machine.reader, machine.facades).models] == [path]
