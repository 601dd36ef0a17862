"""Clients that OpenAPI Generator makes by the commands of docs/guides/other-languages.md, on a real agent."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pages
import pytest

pytestmark = [pytest.mark.big, pytest.mark.needs("openapi-generator-cli", "java", "curl")]

DOWNLOAD, FOR_GO, FOR_RUST = pages.left_to(__file__, "docs/guides/other-languages.md")[0].commands
LABELS = {"os": "linux", "role": "a", "gpu_nvidia": True, "gpu_count": 1, "gpu_vram_mb": 24576, "ram_mb": 65536}
CRATES = pages.TREE / ".venv/heavy/crates"
# Only the models are built, because Debian has an older reqwest than the generated calls ask for.
MANIFEST = """
package = { name = "models", version = "0.0.0", edition = "2021" }
profile.dev = { debug = false, incremental = false }
[dependencies]
serde = { version = "1", features = ["derive"] }
serde_json = "1"
serde_with = { version = "3", default-features = false, features = ["std"] }
"""
RUST = """
mod models;

fn echo<Model: serde::Serialize + serde::de::DeserializeOwned>(answer: &str) {
    println!("{}", serde_json::to_string(&serde_json::from_str::<Model>(answer).unwrap()).unwrap());
}
"""


def run(command, folder):
    offline = {"GOPROXY": "off", "GOTOOLCHAIN": "local", "CGO_ENABLED": "0", "CARGO_NET_OFFLINE": "true"}
    return subprocess.check_output(["sh", "-c", command], cwd=folder, env=os.environ | offline, text=True)


@pytest.fixture
def box(agents, directory):
    """An agent with a GPU and a worker. Its OpenAPI document is in `directory`."""
    agent = agents("box", labels=LABELS).start().ready()
    run(DOWNLOAD.replace("/run/shoal/", "box."), directory)
    with agent.client() as client, client.published("embed", "one", "here", labels={"batch": 8}):
        yield agent


@pytest.mark.needs("go")
def test_generated_go_client_can_find_nodes_and_reserve_renew_and_release_claims(box, directory):
    run(FOR_GO, directory)
    (main := directory / "shoal-go/main").mkdir()
    shutil.copy(Path(__file__).with_name("generated_client.go"), main)
    lines = run(f"go run . {directory}/box.http.sock", main).splitlines()
    assert lines[0] == f"box {box.status()['generation']} true"
    assert lines[1:] == ["1", "fits 1", "busy 0", "false", "[0]", "true", "here", "true #"]


def is_part(part, whole):
    """A model drops the fields that the document does not describe."""
    if isinstance(part, dict):
        return all(is_part(value, whole[name]) for name, value in part.items())
    if isinstance(part, list):
        return all(is_part(*pair) for pair in zip(part, whole, strict=True))
    return part == (pytest.approx(whole, rel=1e-12) if isinstance(whole, float) else whole)


@pytest.mark.needs("cargo", "cc")
@pytest.mark.skipif(not CRATES.is_dir(), reason="needs the crates of deploy/heavy")
def test_generated_rust_types_decode_real_agent_responses(box, directory):
    def post(call, **arguments):
        curl = f"curl -sf --unix-socket box.http.sock http://localhost/v1/{call} -d '{json.dumps(arguments)}'"
        return run(curl, directory).splitlines()

    answers = {
        "FindByQuery": post("find", requirement='os="linux", gpu_vram_mb>=8000, has(role)'),
        "Reserve": post("reserve", claim_id="a", gpus=1) + post("reserve", claim_id="refused", gpus=1),
        "Claim": post("claim", claim_id="a", gpus=1) + post("claim", claim_id="refused", gpus=1),
        "Renew": post("renew", claim_id="a"),
        "Release": post("release", claim_id="a"),
        "WorkersByQuery": post("workers"),
        "ReserveHeld": post("reserve-held", claim_id="b", gpus=1, time_s=1),
        "Keep": post("keep", claims=[{"claim_id": "a", "node": "box", "fence": 1}]),
    }
    sent = [(model, line) for model, lines in answers.items() for line in lines]
    run(FOR_RUST, directory)
    crate = directory / "shoal-rust"
    (crate / "src/lib.rs").unlink()
    (crate / "Cargo.toml").write_text(MANIFEST)
    calls = "\n".join(f'echo::<models::{model}200Response>(r##"{line}"##);' for model, line in sent)
    (crate / "src/main.rs").write_text(f"#![allow(unused)]{RUST}fn main() {{ {calls} }}")
    (crate / ".cargo").mkdir()
    sources = f'[source]\ncrates-io.replace-with = "debian"\ndebian.directory = "{CRATES}"\n'
    (crate / ".cargo/config.toml").write_text(sources)
    decoded = [json.loads(line) for line in run("cargo run --quiet", crate).splitlines()]
    assert decoded[0]["nodes"][0]["labels"].items() >= LABELS.items()
    for (model, line), value in zip(sent, decoded, strict=True):
        assert value, model
        assert is_part(value, json.loads(line)), model
