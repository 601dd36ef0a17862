"""The sections `[resources]`, `[reserve]` and `[claims]`."""

import pytest
from shoal.agent.config.config import Config, load_config
from shoal.agent.errors import BadConfiguration


def test_resource_amounts_are_merged_from_file_environment_and_flags(tmp_path):
    (tmp_path / "shoal.toml").write_text(
        "[resources]\nmatlab = 4\nlicence.ansys = 0\n"
        '[reserve]\ncpus = 0.5\nmemory = "8GiB"\ngpus = [0, "1", "GPU-5f"]\n'
    )
    config = load_config(str(tmp_path), environ={"SHOAL_RESOURCES_PORTS": "9"}, flags={"resources.matlab": "2"})
    assert dict(config.resources) == {"licence.ansys": 0, "matlab": 2, "ports": 9}
    assert (config.reserve.cpus, config.reserve.memory, config.reserve.gpus) == (500, 8192, (0, 1, "GPU-5f"))
    assert config.origin("resources.matlab").where == "--resource matlab"


def test_quoted_resource_amount_is_rejected_with_a_hint_to_drop_the_quotes(tmp_path):
    (tmp_path / "shoal.toml").write_text('[resources]\nmatlab = "4"\n')
    with pytest.raises(BadConfiguration, match="without quotes"):
        load_config(str(tmp_path), environ={})


@pytest.mark.parametrize("reserve", [{"cpus": 2, "memory": "1.5GiB"}, {"cpus": "250m", "memory": 8192}, {}])
def test_displayed_reserve_values_parse_back_to_the_same_configuration(reserve):
    config = Config.of({"reserve": reserve})
    assert Config.of({"reserve": {key: config.written("reserve", key) for key in ("cpus", "memory")}}) == config


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"resources": {"gpus": 2}}, "shoal detects gpus itself"),
        ({"resources": {"matlab": -1}}, "a whole number"),
        ({"resources": {"matlab": 0.5}}, "a whole number"),
        ({"resources": {"a b": 1}}, "a key"),
        ({"resources": {f"r{number}": 1 for number in range(33)}}, "at most 32 counters"),
        ({"reserve": {"gpus": 1}}, "a list of numbers or uuids"),
        ({"reserve": {"gpus": [0] * 20_001}}, "at most 20000 items"),
        ({"reserve": {"gpus": [-1]}}, "numbers or uuids"),
        ({"reserve": {"memory": "lots"}}, "an amount"),
        ({"reserve": {"memory": 8}}, "8GiB or 8MiB"),
    ],
)
def test_invalid_resource_amount_is_rejected_with_the_cause(settings, cause):
    with pytest.raises(BadConfiguration, match=cause):
        Config.of(settings)


@pytest.mark.parametrize(
    ("typed", "seconds"), [('"2h"', 7200), ("02:00:00", 7200), ('"1-00:00:00"', 86400), ("0", 0), ('"UNLIMITED"', 0)]
)
def test_max_time_accepts_slurm_duration_formats(tmp_path, typed, seconds):
    (tmp_path / "shoal.toml").write_text(f"[claims]\nmax_time = {typed}\n")
    assert load_config(str(tmp_path), environ={}).claims.max_time == seconds


@pytest.mark.parametrize("value", [30, 1.5, "30", "1.5", "1,5", "+30"])
def test_max_time_without_a_unit_is_rejected(value):
    with pytest.raises(BadConfiguration, match="with its unit"):
        Config.of({"claims": {"max_time": value}})
