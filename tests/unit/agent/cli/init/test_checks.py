import json

import pytest
from shoal.agent.cli import main
from shoal.agent.cli.init.checks import check_seeds_reachable, check_state_directory
from shoal.agent.config.config import Config
from shoal.agent.errors import BadConfiguration, ShoalError
from shoal.agent.net import seeds

NAMES = {"alpha.example": "192.0.2.7", "alias": "127.0.0.2"}


@pytest.fixture(autouse=True)
def _resolver(monkeypatch):
    async def entries(seed, _failures):
        if seed[0] == "unknown":
            raise OSError("no such name")
        return [(NAMES.get(seed[0], seed[0]), seed[1])]

    monkeypatch.setattr(seeds, "_expand_seed", entries)


@pytest.mark.parametrize("seed", ["192.0.2.7", "alpha.example", "unknown"])
def test_remote_seed_is_rejected_while_gossip_binds_to_loopback(seed):
    with pytest.raises(BadConfiguration, match=r"gossip\.bind is the loopback address"):
        check_seeds_reachable(Config.of({"gossip": {"seeds": [seed]}}))


@pytest.mark.parametrize(
    "gossip",
    [
        {"seeds": ["127.0.0.1:7001", "alias"]},
        {"seeds": ["192.0.2.7"], "bind": "eth0", "allow_plaintext": True},
        {"seeds": ["192.0.2.7"], "advertise": "192.0.2.8"},
    ],
)
def test_seeds_reachable_from_the_bind_address_pass_the_check(gossip):
    assert check_seeds_reachable(Config.of({"gossip": gossip})) is None


def test_state_directory_check_rejects_unusable_paths_and_creates_nothing(tmp_path):
    check_state_directory(tmp_path / "a/b")
    assert [*tmp_path.iterdir()] == []
    (tmp_path / "file").touch()
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    for name, says in (("file", "Not a directory"), ("file/below", "Not a directory"), ("open/a", "writable by all")):
        with pytest.raises(ShoalError, match=says):
            check_state_directory(tmp_path / name)


@pytest.mark.parametrize(
    ("content", "warnings"),
    [
        (b"\xef\xbb\xbf# seeds\r\n10.0.0.1\r\nalpha:7001 # first\r\n", []),
        (b"10.0.0.1\n10.0.0.2, 10.0.0.3\n", [":2: expected"]),
        (None, [": No such file"]),
    ],
)
def test_config_check_warns_about_a_seed_file_and_succeeds(tmp_path, capsys, content, warnings):
    file, config = tmp_path / "seeds", tmp_path / "shoal.toml"
    if content:
        file.write_bytes(content)
    config.write_text(f'[gossip]\nbind = "0.0.0.0"\nallow_plaintext = true\nseeds = ["file:{file}"]\n')
    assert main(["config", "check", "--config", str(config), "-o", "json"]) == 0
    found = [each for each in json.loads(capsys.readouterr().out)["warnings"] if each.startswith("gossip.seeds")]
    assert all(f"{file}{says}" in each for says, each in zip(warnings, found, strict=True))
