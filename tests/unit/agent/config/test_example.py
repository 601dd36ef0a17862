"""The example configuration is valid, and shows the defaults."""

import re

import attrs
from shoal.agent.config.config import Config, load_config
from shoal.agent.config.example import example_config_text
from shoal.agent.config.settings import SETTINGS


def uncommented(text):
    """Removes the # before each setting, as the first lines of the example say."""
    return re.sub(r"^#(?=[a-z_]+ = )", "", text, flags=re.MULTILINE)


def test_example_lists_every_setting_once_and_commented_out():
    text = example_config_text()
    for section, keys in SETTINGS.items():
        part = text.split(f"[{section}]\n")[1].split("\n[")[0]
        assert re.findall(r"^#([a-z_]+) = ", part, re.MULTILINE) == list(keys)
    assert re.findall(r"^[a-z_]+ = ", text, re.MULTILINE) == []
    assert max(map(len, text.splitlines())) <= 160


def test_example_configuration_parses_to_the_defaults(tmp_path, monkeypatch):
    monkeypatch.setenv("RUNTIME_DIRECTORY", "/run/shoal")
    for text in (example_config_text(), uncommented(example_config_text())):
        file = tmp_path / "shoal.toml"
        file.write_text(text)
        found = load_config(str(file), environ={"RUNTIME_DIRECTORY": "/run/shoal"})
        assert found == Config()
        assert found.warnings == ()
    assert len(found.origins) == sum(map(len, SETTINGS.values()))


def test_every_field_of_a_section_is_a_setting():
    for section, keys in SETTINGS.items():
        fields = {field.name for field in attrs.fields(type(getattr(Config(), section)))}
        assert fields == keys.keys(), "config/config.py has the fields, and config/settings.py the settings"
