"""The state directory that each release wrote (see `record.py`) opens whole."""

import hashlib
import json
import re
import socket
import time

import pytest
import scene
from releases import RELEASES, TODAY, since
from shoal.agent.node.clock import Clock
from shoal.agent.node.identity import machine_id

from tests.system.conftest import PATIENCE

_MONTH = 30 * 86400
# The runs of these jobs of `commands.txt` are in the history too.
_NAMED_JOBS = ("check", "sweep")


def as_if_just_written(value, here, written):
    """Moves the Unix times of a stored value to now, and replaces the fields that name the machine and its boot."""
    if isinstance(value, dict):
        return {
            key: here[key] if key in here else as_if_just_written(item, here, written) for key, item in value.items()
        }
    if isinstance(value, list):
        return [as_if_just_written(item, here, written) for item in value]
    is_time = type(value) in (int, float) and abs(value - written) < _MONTH
    return value + int(time.time() - written) if is_time else value


def checksum(text):
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def install(release, state, peer, **machine):
    """Copies the directory of a release, with the modes that the release gave it. `peer`: the other node's address."""
    texts = {file.name: file.read_text() for file in (scene.HERE / release / "state").iterdir()}
    identity = json.loads(texts["identity.json"])["value"]
    here = {"machine": machine_id(), **Clock().wall_clock_mark(), **machine}
    state.mkdir(0o750)
    for line in texts.pop("claims.changes", "").splitlines():
        change = as_if_just_written(json.loads(line.partition(" ")[2]), here, identity["generation"] / 1000)
        with (state / "claims.changes").open("a") as log:
            print(checksum(json.dumps(change)), json.dumps(change), file=log)
        (state / "claims.changes").chmod(0o600)
    for name, text in texts.items():
        stored = json.loads(re.sub(r"127\.0\.0\.1:\d+", peer, text))["value"]
        value = as_if_just_written(stored, here, identity["generation"] / 1000)
        if name == "identity.json" and "boot" in value:
            value["boot"] += f" {socket.gethostname()!a}"
        canonical = json.dumps(value, sort_keys=True, separators=(",", ":"))
        (state / name).write_text(json.dumps({"sum": checksum(canonical), "value": value}))
        (state / name).chmod(0o644 if release == "d138bc4" and name != "keys.json" else 0o600)
    return identity


@pytest.mark.parametrize("release", RELEASES)
def test_state_directory_of_each_release_is_loaded_without_loss(agents, directory, release):
    agent = scene.make(agents, directory, "gpu-box", TODAY, scene.GPU_BOX)
    with socket.socket(type=socket.SOCK_DGRAM) as peer:
        peer.bind(("127.0.0.1", 0))
        peer.settimeout(PATIENCE)
        identity = install(release, agent.state, f"127.0.0.1:{peer.getsockname()[1]}")
        agent.start().ready()
        assert peer.recv(2048), "the remembered peer is asked"

    if scene.has_workers(release):
        workers = {each["instance"]: each for each in agent.call("workers")["workers"]}
        assert (workers["serving"]["handle"], workers["serving"]["labels"]) == ("10.0.0.7:8000", {"model": "small"})
        assert (workers["loading"]["handle"], workers["loading"]["claim_id"]) == ("10.0.0.7:8001", "memory")
    if scene.has_proxy(release):
        (far,) = agent.call("workers", {"name": "embed"})["workers"]
        assert (far["node"], far["handle"], far["state"]) == ("plain", "10.0.0.8:9000", "suspect")
    if scene.has_dead_peers(release):
        assert [peer["name"] for peer in agent.status()["long_dead"]] == ["lost"]
    row = agent.rows()["gpu-box"]
    assert (row["node_id"], row["schedulable"]) == (identity["node_id"], "cordoned")
    assert row["generation"] > identity["generation"]
    assert (row["labels"]["rack"], row["labels"]["burst"]) == (7, True)
    assert {key["id"] for key in agent.call("keys_list")["keys"]} == {"29a4e8b3", "958d4b85"}
    history = {row["what"]: row for row in agent.call("history")["history"] if row["workload_class"] not in _NAMED_JOBS}
    assert (history["run"]["workload_class"], history["run"]["peak_ram_mb"]) == ("local-llm-inference", 6144)
    assert (history["failure"]["failure_class"], history["failure"]["active"]) == ("exec-crash", True)
    assert list(agent.state.glob("*.damaged")) == []
    assert [each["level"] for each in agent.call("doctor")["findings"] if each["check"] == "state"] == ["ok"]
    assert {file.stat().st_mode & 0o777 for file in agent.state.glob("*.json")} == {0o600}
    if release == "d138bc4":
        return

    if scene.has_grace(release):
        assert all(agent.call("release", {"claim_id": each})["released"] for each in scene.STORED_TERMS)
    first = 2
    if release != "1004c0c":
        usual = 19 if scene.has_dead_peers(release) else 18
        first = {"78ccd073": 6, "9aaedb20": 17, "5eba27e6": 16, "4693280f7": 21, "2e8e97e93": 21}.get(release, usual)
        share = agent.call("claims")["claims"][-1]
        assert (share["claim_id"], share["cpus"], share["gpus"], share["gpu_share"]) == ("share", 2, [0], 0.25)
        assert agent.call("release", {"claim_id": "share"})["released"]
    assert row["weight"] == 50
    assert 1 in row["gpus_taken"]
    claims = [
        [each[key] for key in ("claim_id", "memory_mb", "gpus", "fence", "note")]
        for each in agent.call("claims")["claims"]
    ]
    assert claims == [["memory", 8192, [], first, "training"], ["card", 1024, [1], first + 1, ""]]
    agent.call("uncordon")
    assert not agent.call("claim", {"claim_id": "same", "gpus": [1]})["granted"]
    other = agent.call("claim", {"claim_id": "other", "gpus": 1})
    assert (other["gpus"], other["fence"] > first + 1) == ([0], True)
    assert agent.call("renew", {"claim_id": "card"})["expires_s"] > 3000
    assert agent.call("release", {"claim_id": "card"})["released"]


@pytest.mark.parametrize("release", since(0, 5))
def test_gpu_of_a_supervised_worker_is_reserved_for_its_replacement_after_a_reboot(agents, directory, release):
    agent = scene.make(agents, directory, "gpu-box", TODAY, scene.GPU_BOX)
    install(release, agent.state, "127.0.0.1:9", boot="an earlier one")
    agent.start().ready().call("uncordon")
    assert agent.call("claims")["claims"] == []
    assert "the replacement of the worker web" in agent.call("claim", {"claim_id": "job", "gpus": 2})["reason"]
    assert agent.call("claim", {"claim_id": "job", "gpus": 1})["gpus"] == [1]


@pytest.mark.parametrize("release", [each for each in RELEASES if scene.has_grace(each)])
def test_claims_stored_by_an_older_release_keep_grace_periods_groups_and_idle_limits(agents, directory, release):
    agent = scene.make(agents, directory, "gpu-box", TODAY, scene.GPU_BOX)
    install(release, agent.state, "127.0.0.1:9")
    claims = {each["claim_id"]: each for each in agent.start().ready().call("claims")["claims"]}
    assert claims["pair.0"]["group"] == "pair"
    assert "was cancelled" in claims["stopping"]["stopping"]
    with agent.client() as shoal:
        assert shoal.cancel("graceful") == pytest.approx(900, abs=PATIENCE)
    agent.stop()
    stored = json.loads((agent.state / "claims.json").read_text())["value"]["claims"]
    (model,) = (each for each in stored if each["claim_id"] == "on-demand")
    assert (model["idle_limit_s"], model.get("takes_turns", False)) == (1800, scene.has_turns(release))
