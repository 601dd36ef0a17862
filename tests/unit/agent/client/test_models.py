"""Reading a model's figures from a GGUF file, a folder, the Hugging Face cache, or a hub on loopback."""

import http.server
import json
import os
import random
import re
import socket
import struct
import threading
import tracemalloc
import urllib.parse

import pytest
from shoal.agent.client.models import model_task
from shoal.agent.client.models.engine_jobs import read_model_in_description
from shoal.agent.errors import BadArgument, BadConfiguration
from shoal.placement.models.need import estimate_model_memory
from shoal.placement.wire.requests import task_from_map

from tests.permissions import closed

GIB = 1 << 30
LLAMA_8B = {
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "tie_word_embeddings": False,
    "torch_dtype": "bfloat16",
}
SHAPE = {"layers": 32, "heads": 32, "kv_heads": 8, "key_length": 128, "value_length": 128}
SUMS = {"heads": 32, "keys": 32768, "values": 32768, "width": 4096}


def header(order="<", kv_heads=8, offset=0):
    def text(value):
        return struct.pack(f"{order}Q", len(value)) + value.encode()

    def typed(value):
        if isinstance(value, str):
            return 8, text(value)
        if isinstance(value, int):
            return 4, struct.pack(f"{order}I", value)
        items = [typed(item) for item in value]
        return 9, struct.pack(f"{order}IQ", items[0][0], len(items)) + b"".join(data for _, data in items)

    metadata = {
        "general.architecture": "llama",
        "tokenizer.ggml.tokens": ["a", "bc", ""],
        "tokenizer.ggml.token_type": [1] * 1100,
        "general.file_type": 15,
        "llama.block_count": 32,
        "llama.embedding_length": 4096,
        "llama.attention.head_count": 32,
        "llama.attention.head_count_kv": kv_heads,
    }
    data = b"GGUF" + struct.pack(f"{order}IQQ", 3, 1, len(metadata))
    for key, value in metadata.items():
        kind, encoded = typed(value)
        data += text(key) + struct.pack(f"{order}I", kind) + encoded
    return data + text("weights") + struct.pack(f"{order}IQQIQ", 2, 40_000, 100_000, 12, offset)


def write(path, data=b"", size=None):
    path.write_bytes(data)
    if size is not None:
        os.truncate(path, size)
    return path


def refusal(model):
    with pytest.raises(BadArgument) as caught:
        model_task(model)
    return caught.value.message


def tensors(size):
    """Returns the header of a safetensors file with this many bytes behind it."""
    text = json.dumps({"w": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
    return struct.pack("<Q", len(text)) + text


def make(folder, files):
    """Writes files: a map as JSON, a number as weights of that many MiB, and bytes as they are."""
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, int):
            write(folder / name, tensors((content << 20) - 1000), content << 20)
        else:
            write(folder / name, json.dumps(content).encode() if isinstance(content, dict) else content)
    return folder


def shards(count, stem="model", end="safetensors"):
    return [f"{stem}-{number:05}-of-{count:05}.{end}" for number in range(1, count + 1)]


def index(names, mb):
    return {"metadata": {"total_size": mb << 20}, "weight_map": {f"t{at}": name for at, name in enumerate(names)}}


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    return tmp_path / "hub"


def test_model_name_and_context_length_are_passed_into_the_task():
    assert model_task("meta-llama/Llama-3.1-8B", "32k") == {"model": "meta-llama/Llama-3.1-8B", "context_tokens": "32k"}
    assert model_task(None, "8192") == {"context_tokens": 8192}
    assert model_task(None) == {}


@pytest.mark.parametrize("order", "<>")
def test_gguf_file_yields_weight_size_parameters_quantisation_and_shape(tmp_path, order):
    path = write(tmp_path / "m.gguf", header(order), 2 * GIB)
    expected = {"name": "m", "weights_mb": 2048, "parameters": 4 * 10**9, "quantisation": "Q4_K_M", **SHAPE}
    expected["shape"] = {**SUMS, "vocabulary": 3}
    assert model_task(path) == model_task(str(tmp_path)) == {"model": expected}


def test_weights_behind_a_link_into_a_closed_folder_are_an_error_and_not_left_out(tmp_path):
    model = make(tmp_path / "model", {**CONFIG, "a.safetensors": 30})
    (model / "b.safetensors").symlink_to(make(tmp_path / "blobs", {"b.safetensors": 30}) / "b.safetensors")
    with closed(tmp_path / "blobs"), pytest.raises(BadArgument, match="Permission denied"):
        model_task(model)


def test_per_layer_kv_head_counts_are_averaged(tmp_path):
    assert model_task(write(tmp_path / "m.gguf", header(kv_heads=[0, 8, 0, 8])))["model"]["kv_heads"] == 4


def test_split_gguf_model_sums_all_parts_and_is_rejected_if_a_part_is_missing(tmp_path):
    parts = [write(tmp_path / f"m-0000{part}-of-00002.gguf", header(), GIB) for part in (1, 2)]
    model = model_task(parts[1])["model"]
    assert (model["name"], model["weights_mb"], model["parameters"]) == ("m", 2048, 8 * 10**9)
    parts[1].unlink()
    assert "m-00002-of-00002.gguf cannot be read" in refusal(parts[0])


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "does not begin with"),
        (b"version https://git-lfs", "git lfs pull"),
        (b"GGUF" + struct.pack("<IQQ", 9, 0, 0), "version 9"),
        (b"GGUF" + struct.pack("<IQQ", 3, 0, 1 << 60), "more than the limit"),
        (b"GGUF" + struct.pack("<IQQQ", 3, 0, 1, 1 << 63), "ends inside its header"),
        (b"GGUF" + struct.pack("<IQQQI", 3, 0, 1, 0, 77), "unknown type 77"),
        (header()[:200], "ends inside its header"),
        (header(offset=GIB), "download it again"),
    ],
    ids=range(8),
)
def test_corrupt_gguf_file_is_rejected_with_the_cause(tmp_path, data, cause):
    assert cause in refusal(write(tmp_path / "m.gguf", data))


def test_randomly_corrupted_gguf_header_is_either_parsed_or_raises_bad_argument(tmp_path):
    chance, whole, outcomes = random.Random(1), header(), set()
    for _ in range(400):
        data = bytearray(whole)
        data[chance.choice((chance.randrange(200), -chance.randrange(1, 260)))] = chance.randrange(256)
        try:
            outcomes.add(next(iter(model_task(write(tmp_path / "m.gguf", data)))))
        except BadArgument:
            outcomes.add("refused")
    assert outcomes == {"model", "refused"}


def test_missing_path_empty_folder_or_fifo_is_rejected_as_a_model(tmp_path):
    assert "No such file" in refusal("./llama-70b.gguf")
    assert "neither config.json nor a GGUF file" in refusal(tmp_path)
    os.mkfifo(tmp_path / "pipe")
    assert "not a regular file" in refusal(tmp_path / "pipe")


def test_folder_with_weights_in_several_formats_counts_only_one_format(tmp_path):
    write(tmp_path / "config.json", json.dumps({"text_config": LLAMA_8B}).encode("utf-16"))
    for name in ("model-1.safetensors", "model-2.safetensors", "consolidated.safetensors", "pytorch_model.bin"):
        write(tmp_path / name, size=GIB)
    assert model_task(tmp_path)["model"] == {
        "name": tmp_path.name,
        "weights_mb": 2048,
        "quantisation": "BF16",
        **SHAPE,
        "shape": {**SUMS, "vocabulary": 128256},
    }


@pytest.mark.parametrize(
    ("changes", "billions"),
    [({}, 8.03), ({"num_local_experts": 8, "vocab_size": 32000}, 46.7)],
    ids=("Llama 3.1 8B", "Mixtral 8x7B"),
)
def test_parameter_count_is_estimated_from_config_json_alone(tmp_path, changes, billions):
    path = write(tmp_path / "config.json", json.dumps(LLAMA_8B | changes).encode())
    assert model_task(path)["model"]["parameters"] == pytest.approx(billions * 1e9, rel=0.005)


@pytest.mark.parametrize(("text", "cause"), [("{", "not valid JSON"), ("[]", "expected a map"), ("{}", "no size")])
def test_invalid_or_empty_config_json_is_rejected_with_the_cause(tmp_path, text, cause):
    write(tmp_path / "config.json", text.encode())
    assert cause in refusal(tmp_path)


CONFIG = {"config.json": LLAMA_8B}
INDEX = "model.safetensors.index.json"
PIPELINE = {"unet": ["diffusers", "UNet"], "vae": ["diffusers", "VAE"], "safety_checker": [None, None]}


@pytest.mark.parametrize(
    ("files", "mb", "has_cache"),
    [
        ({**CONFIG, INDEX: index(shards(2), 6), **dict.fromkeys(shards(2) + shards(3), 3)}, 6, True),
        ({**CONFIG, INDEX: index(shards(2), 12), **dict.fromkeys(shards(2), 3)}, 6, True),
        ({**CONFIG, INDEX: index(shards(9), 90), "model.safetensors": 5}, 5, True),
        ({**CONFIG, INDEX: index(shards(9), 90)}, 90, True),
        ({**CONFIG, "pytorch_model.bin": 7, "optimizer.pt": 14, "._pytorch_model.bin": b"x"}, 7, True),
        ({"config.json": {"is_encoder_decoder": True}, "model.safetensors": 4, "model.fp16.safetensors": 2}, 4, False),
        ({"config.json": {"alignment_heads": []}, "model.bin": 3}, 3, False),
        ({"config.json": {}, "onnx/model.onnx": 3}, 3, False),
        ({"best.pt": 2}, 2, False),
        (
            {
                "model_index.json": PIPELINE,
                "all-in-one.safetensors": 9,
                "unet/diffusion_pytorch_model.fp16.safetensors": 5,
                "vae/diffusion_pytorch_model.bin": 1,
                "vae/diffusion_pytorch_model.safetensors": 1,
            },
            6,
            False,
        ),
    ],
    ids=(
        "old shards", "overstated index", "index of the original", "index alone", "checkpoint", "whisper",
        "ctranslate2", "onnx", "no configuration", "diffusers",
    ),
)  # fmt: skip
def test_model_size_is_computed_from_the_weight_files_in_a_folder(tmp_path, files, mb, has_cache):
    model = model_task(make(tmp_path, files))["model"]
    assert (model["weights_mb"], bool(model["shape"])) == (mb, has_cache)


@pytest.mark.parametrize(
    ("files", "cause"),
    [
        (dict.fromkeys(shards(30)[:2], 1), "only 2 of the 30 files model-*-of-00030.safetensors"),
        ({INDEX: index(shards(3), 3), shards(3)[0]: 1}, "lacks 2 of its 3 files with weights, such as 'model-00002"),
        ({"model.safetensors": tensors(GIB)}, "model.safetensors is not a valid file of weights: it has 86 bytes"),
        ({"model.safetensors": b"<html>Not found</html>"}, "does not begin with a safetensors header"),
        ({"model.safetensors": b"version https://git-lfs.github.com/spec/v1"}, "git lfs pull"),
        ({"pytorch_model.bin": b""}, "pytorch_model.bin is not a valid file of weights: it is empty"),
        ({"pytorch_model.bin.index.json": index(["pytorch_model.bin"], 9), "pytorch_model.bin": 1}, "in their index"),
        ({INDEX: b"{", "model.safetensors": 1}, f"{INDEX} is not valid JSON"),
        ({"model_index.json": PIPELINE, "unet/config.json": {}, "vae/model.bin": 1}, "unet has no weights"),
        ({"config.json": b"[" + b"[]," * (1 << 20) + b"0]"}, "config.json has more than the limit"),
    ],
    ids=range(10),
)
def test_incomplete_or_damaged_weights_are_refused(tmp_path, files, cause):
    assert cause in refusal(make(tmp_path, CONFIG | files))


def test_gguf_file_truncated_in_its_last_tensor_is_rejected(tmp_path):
    assert "download it again" in refusal(write(tmp_path / "m.gguf", header(offset=GIB), 3 * GIB))
    assert model_task(write(tmp_path / "m.gguf", header(offset=GIB), 4 * GIB))


def test_gguf_header_with_many_arrays_is_parsed_in_bounded_memory(tmp_path):
    arrays = (struct.pack("<Q5sIIQ", 5, b"k%04d" % key, 9, 1, 1024) + b"\x90" * 1024 for key in range(1024))
    path = write(tmp_path / "m.gguf", b"GGUF" + struct.pack("<IQQ", 3, 0, 1024) + b"".join(arrays))
    model_task(write(tmp_path / "first.gguf", header()))
    tracemalloc.start()
    try:
        model_task(path)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


def test_random_config_json_values_are_either_accepted_or_raise_bad_argument(tmp_path):
    chance, outcomes = random.Random(1), set()
    keys = [*LLAMA_8B, "layer_types", "sliding_window", "sliding_window_pattern", "hybrid_override_pattern"]
    keys += ["kv_lora_rank", "quantization_config", "text_config", "rope_scaling", "block_configs", "model_type"]
    keys += ["compress_ratios", "attn_layer_period", "num_experts", "hidden_act", "max_position_embeddings"]
    values = [None, 0, -1, 1, 2**24, 2**70, 1e400, float("nan"), True, "", "M", [], [0], [[]], [None], {}, {"bits": 4}]
    for _ in range(300):
        config = LLAMA_8B | {key: chance.choice(values) for key in chance.sample(keys, 3)}
        try:
            task = model_task(make(tmp_path, {"config.json": config}))
        except BadArgument:
            outcomes.add("refused")
        else:
            outcomes.add(estimate_model_memory(task_from_map(task).model).total_mb > 0)
    assert outcomes == {True, "refused"}


def test_repository_name_is_resolved_from_the_local_hugging_face_cache(cache):
    home = cache / "models--me--mine"
    make(home, {"refs/main": b"new", "snapshots/old/model.safetensors": 1, "blobs/abc": 3})
    make(home / "snapshots/new", CONFIG).joinpath("model.safetensors").symlink_to("../../blobs/abc")
    model = model_task("me/mine")["model"]
    assert (model["name"], model["weights_mb"], model["layers"]) == ("me/mine", 3, 32)
    assert read_model_in_description("train in/out with me/mine, please") == {"model": model}
    assert read_model_in_description("run me/mine in 4-bit") == {}
    assert model_task("me/other") == {"model": "me/other"}


def test_partly_cached_model_is_sized_from_its_index_or_passed_on_by_name(cache):
    make(cache / "models--me--half/snapshots/a", {**CONFIG, INDEX: index(shards(9), 90), shards(9)[0]: 10})
    make(cache / "models--me--words/snapshots/a", {"tokenizer.json": {}})
    assert model_task("me/half")["model"]["weights_mb"] == 90
    assert model_task("me/words") == {"model": "me/words"}


def test_quantisation_suffix_selects_the_matching_cached_gguf_file(cache):
    folder = make(cache / "models--me--m-GGUF/snapshots/a", {"Q8_0/README.md": b""})
    for name, gib in (
        ("m-Q4_K_M.gguf", 2),
        ("mmproj-Q8_0.gguf", 1),
        *((n, 3) for n in shards(2, "Q8_0/m-Q8_0", "gguf")),
    ):
        write(folder / name, header(), gib * GIB)
    assert model_task("me/m-GGUF")["model"]["weights_mb"] == 2048
    assert model_task("hf.co/me/m-GGUF:q8_0")["model"]["weights_mb"] == 6144
    assert model_task("me/m-GGUF:Q4_K") == {"model": "me/m-GGUF:Q4_K"}


class Hub(http.server.BaseHTTPRequestHandler):
    """Serves the folders below `server.root` as repositories. Like the real hub, it redirects to a file's store."""

    def do_GET(self):
        url, root = urllib.parse.urlsplit(self.path).path, self.server.root
        name = url.removeprefix("/api/models/")
        name, tree, _ = name.partition("/tree/abc")
        if (root / name.lstrip("/")).is_dir():
            files = (file for file in (root / name).rglob("*") if file.is_file())
            listed = [{"rfilename": str(file.relative_to(root / name)), "size": file.stat().st_size} for file in files]
            entries = [{"type": "file", "oid": "0", "path": each["rfilename"], "size": each["size"]} for each in listed]
            if "mirrored" in name:
                listed = [{"rfilename": each["rfilename"]} for each in listed]
            self.answer(200, json.dumps(entries if tree else {"id": name, "sha": "abc", "siblings": listed}).encode())
        elif "/resolve/abc/" in url and "gated" not in url:
            self.answer(302, Location="/store" + url.replace("/resolve/abc", ""))
        elif url.startswith("/store/"):
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            with (root / url.removeprefix("/store/")).open("rb") as file:
                file.seek(first)
                self.answer(206, file.read(last + 1 - first))
        else:
            self.answer(401)

    def answer(self, status, body=b"", **headers):
        self.server.sent.append(len(body))
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def hub(tmp_path, monkeypatch):
    constants = pytest.importorskip("huggingface_hub.constants")
    resolve = socket.getaddrinfo

    def only_loopback(host, *rest, **named):
        assert host == "127.0.0.1"
        return resolve(host, *rest, **named)

    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with http.server.HTTPServer(("127.0.0.1", 0), Hub) as server:
        server.root, server.sent, url = tmp_path / "served", [], f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def test_model_size_is_read_from_a_hub_mirror_that_lists_sizes_only_in_its_file_tree(hub, cache):
    make(hub.root / "me/mirrored", {**CONFIG, "model.safetensors": 30})
    assert model_task("hf:me/mirrored")["model"]["weights_mb"] == 30


def test_hub_lookup_matches_the_local_files_without_downloading_the_weights(hub, cache):
    plain = make(hub.root / "me/plain", {**CONFIG, INDEX: index(shards(2), 60), **dict.fromkeys(shards(2), 30)})
    gguf = write(make(hub.root / "me/m-GGUF", {"m-Q4_K_M.gguf": header()}) / "m-Q8_0.gguf", header(), 4 * GIB)
    assert model_task("hf:me/plain")["model"] == model_task(plain)["model"] | {"name": "me/plain"}
    assert model_task("hf:me/m-GGUF:Q8_0")["model"] == model_task(gguf)["model"] | {"name": "me/m-GGUF:Q8_0"}
    assert sum(hub.sent) < 1 << 20
    assert not cache.exists()


def test_hub_is_contacted_only_for_names_with_the_hf_prefix(hub):
    make(hub.root / "me/plain", CONFIG)
    assert [model_task(name)["model"] for name in ("me/plain", "hf.co/me/plain")] == ["me/plain", "hf.co/me/plain"]
    assert hub.sent == []


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("me/none", "has no model me/none"),
        ("me/gated", "me/gated is gated"),
        ("me/m:Q2_K", "hf:me/m has no GGUF file of Q2_K; it has m-Q8_0.gguf"),
        ("me/m", "hf:me/m/m-Q8_0.gguf is not a valid GGUF file"),
        ("llama", "expected hf:OWNER/NAME"),
        ("../../api", "expected hf:OWNER/NAME"),
    ],
)
def test_missing_or_gated_hub_model_is_rejected_with_the_cause(hub, name, cause):
    make(hub.root / "me", {"gated/config.json": LLAMA_8B, "m/m-Q8_0.gguf": b"<html>"})
    assert cause in refusal(f"hf:{name}")


def test_unreachable_or_unresponsive_hub_is_named_in_the_error(hub, monkeypatch):
    monkeypatch.setattr("shoal.agent.client.models.hub.TIMEOUT_S", 0.1)
    hub.shutdown()
    assert re.search(r"the hub at http://127\S+ could not be asked about me/m: .*timed out", refusal("hf:me/m"))
    hub.server_close()
    assert "could not be asked" in refusal("hf:me/m")


def test_missing_hub_library_is_named_in_the_error(monkeypatch):
    def missing(name):
        raise ImportError(name)

    monkeypatch.setattr("shoal.agent.client.models.hub.lazy_import", missing)
    with pytest.raises(BadConfiguration, match="needs the huggingface_hub library"):
        model_task("hf:me/m")
