"""Any configuration results in a complete `Config` or one `BadConfiguration` that names the places."""

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from shoal.agent.config.addresses import parse_bind_address
from shoal.agent.config.config import Config, load_config
from shoal.agent.config.settings import SETTINGS
from shoal.agent.errors import BadConfiguration
from shoal.gossip.values.address import address_text

PATHS = [(section, key) for section, keys in SETTINGS.items() for key in keys]
SCALARS = st.booleans() | st.integers(-(2**70), 2**70) | st.floats() | st.text(max_size=20)
VALUES = SCALARS | st.lists(SCALARS, max_size=3) | st.dictionaries(st.text(max_size=5), SCALARS, max_size=2)
WORDS = st.text("~127.0:[]localhst,/-_ax", max_size=24)


def refused(build):
    """Returns the message of the error, or None. Any other exception fails the test."""
    try:
        build()
    except BadConfiguration as error:
        return error.message
    return None


@given(st.dictionaries(st.sampled_from([*SETTINGS, "labels", "other"]), st.dictionaries(st.text(max_size=9), VALUES)))
def test_arbitrary_config_dict_is_accepted_or_rejected_with_a_message(tables):
    assert refused(lambda: Config.of(tables)) != ""


@given(st.sampled_from(PATHS), VALUES | WORDS)
def test_arbitrary_value_for_a_setting_is_accepted_or_rejected_with_the_settings_name(path, value):
    section, key = path
    message = refused(lambda: Config.of({section: {key: value}}))
    assert message is None or f"{section}.{key}" in message


@given(st.lists(st.tuples(st.sampled_from(PATHS), WORDS | st.text(max_size=10)), max_size=3))
def test_arbitrary_flag_text_is_accepted_or_rejected_with_the_flag_name(given_flags):
    flags = {f"{section}.{key}": text for (section, key), text in given_flags}
    message = refused(lambda: load_config(None, environ={}, flags=flags))
    assert message is None or "--" in message


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.binary(max_size=60) | st.text(max_size=60).map(str.encode))
def test_arbitrary_config_file_is_accepted_or_rejected_with_the_file_name(tmp_path, content):
    file = tmp_path / "shoal.toml"
    file.write_bytes(content)
    message = refused(lambda: load_config(str(file), environ={}))
    assert message is None or str(file) in message


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.sampled_from(PATHS), st.integers(0, 5), st.integers(0, 5))
def test_invalid_value_is_reported_with_its_file_and_line_number(tmp_path, path, above, below):
    section, key = path
    file = tmp_path / "shoal.toml"
    file.write_text("\n" * above + f"[{section}]\n" + "# comment\n" * below + f"{key} = {{}}\n")
    message = refused(lambda: load_config(str(file), environ={}))
    assert f"{file}:{above + below + 2}: {section}.{key}: expected" in message


# Other addresses are refused, because no machine can have them: for example 0.0.0.1 or a multicast address.
@given(st.ip_addresses(network="10.0.0.0/8") | st.ip_addresses(network="fd00::/8"), st.integers(0, 65535))
def test_addresses_round_trip(address, port):
    text = f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"
    parsed = parse_bind_address(text)
    assert parse_bind_address(address_text(parsed)) == parsed
