import pytest
from shoal.agent.config.addresses import InvalidAddress
from shoal.agent.config.seed_sources import FileSeed, SrvSeed, format_seed, parse_seed


@pytest.mark.parametrize(
    ("text", "seed"),
    [
        ("srv:_shoal._udp.example.com", SrvSeed("_shoal._udp.example.com")),
        ("file:/etc/shoal/seeds", FileSeed("/etc/shoal/seeds")),
        ("seed.example:9", ("seed.example", 9)),
    ],
)
def test_seed_round_trips_through_its_text_form(text, seed):
    assert parse_seed(text) == seed
    assert format_seed(seed) == text


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("srv:example.com", r"such as srv:_shoal\._udp"),
        ("srv:_a._sctp.example", "SRV record such as"),
        ("srv:" + "_a._udp" + ".x" * 200, "SRV record such as"),
        ("srv:_a._udp.ex\nample", "SRV record such as"),
        ("_shoal._udp.example.com", "expected srv: before"),
        ("file:seeds", "an absolute path"),
        ("file:/a\0b", "an absolute path"),
        ("/etc/shoal/seeds", "expected file: before"),
    ],
)
def test_invalid_seed_is_rejected_with_a_suggested_correction(text, says):
    with pytest.raises(InvalidAddress, match=says):
        parse_seed(text)
