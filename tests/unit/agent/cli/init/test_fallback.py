"""An address that `init` pins has a fallback, from the written file to the agent's choice."""

import ipaddress
import pickle
import tomllib

import pytest
from shoal.agent.cli.init import address
from shoal.agent.cli.init.files import NodeFiles
from shoal.agent.cli.init.places import NodeDirectories
from shoal.agent.cli.init.plan import make_init_plan
from shoal.agent.config.config import load_config
from shoal.agent.config.validators import to_json_value
from shoal.agent.errors import BadConfiguration
from shoal.agent.net import address_choice, advertise
from shoal.agent.net.interfaces import LocalAddress

WIFI, DOCK = "wlan0 192.168.1.31/24", "dock0 192.168.1.30/24"


class Laptop:
    """The route leads over the last of its `links`."""

    def __init__(self, directory):
        self.places, self.file = NodeDirectories(config=directory, state=directory / "state"), directory / "shoal.toml"
        self.links = WIFI, DOCK

    def addresses(self):
        pairs = [(name, ipaddress.ip_interface(text)) for name, text in map(str.split, self.links)]
        return [
            LocalAddress(host=own.ip, interface=name, network=own.network if own.network.num_addresses > 1 else None)
            for name, own in pairs
        ]

    def init(self, flags=None):
        files = NodeFiles.read(self.places)
        plan = make_init_plan(files, None, flags or {}, force=True)
        list(files.write(plan.changes, plan.key, plan.state_dir, plan.bind_fallback))

    def edit(self, old, new):
        self.file.write_text(self.file.read_text().replace(old, new))

    def bind(self, **how):
        return load_config(str(self.places.config), environ={}, **how).gossip.bind

    def host_with(self, *links, **how):
        self.links = links
        return address_choice.choose_local_host(self.bind(**how)).host


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    laptop = Laptop(tmp_path)
    for module in (address, advertise, address_choice):
        monkeypatch.setattr(module, "local_addresses", laptop.addresses)
    monkeypatch.setattr(advertise, "source_address_for", lambda _: str(laptop.addresses()[-1].host))
    return laptop


def test_fallback_network_is_used_only_while_the_pinned_address_is_missing(laptop):
    laptop.init()
    assert advertise.can_own_address_change(None, laptop.bind())
    assert laptop.host_with(WIFI) == "192.168.1.31"
    assert advertise.suggest_bind_setting(laptop.bind(), []) is None
    assert laptop.host_with(WIFI, DOCK) == laptop.host_with("wlan0 10.9.0.5/24") == "192.168.1.30"


def test_pinned_vpn_address_falls_back_to_a_similar_address_on_the_same_interface(laptop):
    laptop.links = WIFI, "wg0 100.64.0.1/32"
    laptop.init()
    assert laptop.host_with(WIFI, "wg0 100.64.0.9/32") == "100.64.0.9"
    assert laptop.host_with(WIFI, "wg0 fd00::1/128", "wg0 169.254.0.3/16") == "100.64.0.1"


def test_bind_setting_with_a_fallback_is_a_plain_address_in_toml_and_json(laptop):
    laptop.init()
    gossip = tomllib.loads(laptop.file.read_text())["gossip"]
    assert gossip.keys() == {"bind", "key_file"}
    assert gossip["bind"] == to_json_value(laptop.bind()) == "192.168.1.30:7931"
    copy = pickle.loads(pickle.dumps(laptop.bind()))
    assert (copy, str(copy.fallback)) == (("192.168.1.30", 7931), "192.168.1.0/24")


def test_fallback_survives_a_second_init_and_crlf_line_endings(laptop):
    laptop.init()
    laptop.init({"node.name": "renamed"})
    laptop.edit("\n", "\r\n")
    assert laptop.host_with(WIFI) == "192.168.1.31"


def test_the_fallback_that_release_0_10_wrote_is_read(laptop):
    laptop.init()
    written = '[gossip]\nbind = "192.168.1.30:7931"\n# fallback for 192.168.1.30:7931 is 192.168.1.0/24\n'
    laptop.file.write_text(f'{written}key_file = "{laptop.file.parent}/gossip.key"\n')
    assert laptop.host_with(WIFI) == "192.168.1.31"


def test_manually_entered_address_has_no_fallback(laptop):
    typed = {"gossip.bind": "192.168.1.30:7931"}
    laptop.init()
    assert laptop.host_with(WIFI, flags=typed) == "192.168.1.30"
    laptop.init(typed)
    assert laptop.host_with(WIFI) == "192.168.1.30"


def test_an_edited_address_has_no_fallback(laptop):
    laptop.init()
    laptop.edit('"192.168.1.30', '"192.168.1.40')
    assert laptop.host_with(WIFI) == "192.168.1.40"


@pytest.mark.parametrize("wrong", ["192.168.1.0/99", "192.168.1.31"])
def test_invalid_fallback_network_is_rejected_with_file_and_line(laptop, wrong):
    laptop.init()
    laptop.edit("192.168.1.0/24", wrong)
    with pytest.raises(BadConfiguration, match=rf"shoal.toml:\d+: gossip.bind: expected a network.*{wrong}"):
        laptop.bind()
