"""The rule for node names, and names derived from host names that break it."""

import pytest
from shoal.agent.config.config import Config
from shoal.agent.config.node_name import derive_node_name_from_hostname, is_valid_node_or_cluster_name
from shoal.agent.errors import BadConfiguration

ID = "5a606e49" + "0" * 24


@pytest.mark.parametrize(
    ("host", "name"),
    [
        ("web-7.example.org", "web-7.example.org"),
        ("b\udce9b\udce9-pc", "b-b-pc"),  # Latin-1 bytes of an old installer, as Python decodes them
        ("a\x1b[31mred", "a-31mred"),
        ("two words", "two-words"),
        ("-oProxyCommand=id", "oProxyCommand-id"),
        ("$(touch${IFS}PWNED)", "touch-IFS-PWNED"),
        ("", "unnamed-5a606e49"),
        ("-", "unnamed-5a606e49"),
        ("-o", "unnamed-5a606e49"),
        ("\udcff\udcfe", "unnamed-5a606e49"),
        ("f" * 32, "unnamed-5a606e49"),
        ("x" * 300, "x" * 253),
    ],
)
def test_host_name_is_sanitized_into_a_valid_node_name(host, name):
    assert derive_node_name_from_hostname(host, ID) == name
    assert is_valid_node_or_cluster_name(name)


@pytest.mark.parametrize("name", ["-o", "a b", "a\nb", "`id`", "\x1b[2J", "a" * 254, "0" * 32, "\udce9"])
def test_invalid_configured_node_name_is_rejected(name):
    assert not is_valid_node_or_cluster_name(name)
    with pytest.raises(BadConfiguration, match=r"node\.name: expected a name"):
        Config.of({"node": {"name": name}})
