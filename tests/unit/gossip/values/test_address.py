from __future__ import annotations

import pytest
from shoal.gossip.values import address
from shoal.gossip.values.errors import WireError


@pytest.mark.parametrize(
    ("written", "canonical"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("FE80:0:0::0001", "fe80::1"),
        ("fe80::1%eth0", "fe80::1"),
    ],
)
def test_different_spellings_of_an_address_have_one_canonical_form(written, canonical):
    assert address.canonical_host(written) == canonical


def test_a_host_name_is_refused_as_an_address():
    with pytest.raises(ValueError, match="seed"):
        address.canonical_host("seed.example")


@pytest.mark.parametrize("place", [("127.0.0.1", 1), ("192.0.2.7", 65535), ("2001:db8::7", 7931)])
def test_a_packed_address_unpacks_unchanged(place):
    family, data = address.pack_with_family(place)
    assert len(data) == address.PACKED_SIZES[family]
    assert address.unpack_address(data) == place


def test_an_ipv4_mapped_ipv6_address_unpacks_as_ipv4():
    mapped = bytes(10) + b"\xff\xff" + bytes([10, 0, 0, 1]) + (7931).to_bytes(2, "big")
    assert address.unpack_address(mapped) == ("10.0.0.1", 7931)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes(5),
        bytes([10, 0, 0, 1, 0, 0]),
        bytes([0, 0, 0, 0, 1, 1]),
        bytes([224, 0, 0, 1, 1, 1]),
        bytes([255, 255, 255, 255, 1, 1]),
        bytes(16) + b"\x01\x01",
        b"\xff\x02" + bytes(14) + b"\x01\x01",
    ],
)
def test_unpacking_an_address_that_no_node_can_have_raises(data):
    with pytest.raises(WireError):
        address.unpack_address(data)
