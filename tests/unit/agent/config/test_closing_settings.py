"""The settings `node.only_for` and `reserve.disk`."""

import pytest
from shoal.agent.config.config import Config, load_config
from shoal.agent.errors import BadConfiguration


@pytest.mark.parametrize(
    ("section", "line", "cause"),
    [
        ("node", 'only_for = "gpu_nvidia"', "shoal sets gpu_nvidia itself"),
        ("node", 'only_for = "tool_docker"', "shoal sets tool_docker itself"),
        ("node", 'only_for = "node.name"', "shoal sets node.name itself"),
        ("node", 'only_for = "owner=ann"', "only the key"),
        ("node", 'only_for = "a, b"', "letters, digits"),
        ("node", 'only_for = ["backup"]', "one label"),
        ("node", "only_for = true", "one label"),
        ("reserve", "disk = 10", "such as 10GiB"),
        ("reserve", 'disk = "10%"', "an amount such as"),
        ("reserve", 'disk = "-1GiB"', "expected"),
    ],
)
def test_invalid_only_for_or_disk_reserve_is_rejected_with_its_file_and_line(tmp_path, section, line, cause):
    (tmp_path / "shoal.toml").write_text(f"[{section}]\n\n{line}\n")
    with pytest.raises(BadConfiguration, match=rf"shoal\.toml:3: {section}\..*{cause}"):
        load_config(str(tmp_path), environ={})


def test_disk_reserve_without_disk_paths_gets_a_warning():
    assert "no effect" in Config.of({"reserve": {"disk": "1GiB"}}).warnings[0]
    assert not Config.of({"reserve": {"disk": "1GiB"}, "detect": {"disk_paths": ["/data"]}}).warnings


@pytest.mark.parametrize(("section", "key"), [(Config().node, "only_for"), (Config().reserve, "disk")])
def test_config_pickled_without_a_newer_setting_is_restored_with_the_default(section, key):
    state = section.__getstate__()
    del state[key]
    restored = object.__new__(type(section))
    restored.__setstate__(state)
    assert restored == section
