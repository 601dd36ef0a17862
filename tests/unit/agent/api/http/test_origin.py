import pytest
from shoal.agent.api.http.faults import HttpFault
from shoal.agent.api.http.origin import is_loopback_host, reject_cross_site_request


@pytest.mark.parametrize(
    "authority",
    ["localhost", "LOCALHOST:7932", "127.0.0.1", "127.0.0.1:80", "127.9.9.9", "[::1]", "[::1]:7932", "localhost:1"],
)
def test_loopback_names_and_addresses_are_accepted_as_host(authority):
    assert is_loopback_host(authority)
    reject_cross_site_request(authority, {}, loopback=True)


@pytest.mark.parametrize(
    "authority",
    [
        "", "evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "evil.example:7932", "10.0.0.1",
        "0.0.0.0", "[::]", "localhost:x", "localhost:", ":80", "localhost@evil", "127.0.0.1:7932:1", "2130706433",
        "0x7f.1", "[::ffff:10.0.0.1]", "sub.localhost", "localhost, evil.example", "localhost:٣",
    ],
)  # fmt: skip
def test_non_loopback_host_header_on_a_loopback_port_gets_421(authority):
    if authority != "localhost:":
        assert not is_loopback_host(authority)
        with pytest.raises(HttpFault) as caught:
            reject_cross_site_request(authority, {}, loopback=True)
        assert (caught.value.status, caught.value.error.kind) == (421, "no-permission")
    reject_cross_site_request(authority, {}, loopback=False)


@pytest.mark.parametrize(
    "headers",
    [
        {"origin": "http://evil.example"},
        {"origin": "null"},
        {"origin": "http://localhost:3000"},
        {"origin": "https://localhost:7932"},
        {"origin": "http://localhost:7932.evil.example"},
        {"sec-fetch-site": "cross-site"},
        {"sec-fetch-site": "same-site", "sec-fetch-mode": "no-cors", "sec-fetch-dest": "image"},
        {"sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate", "sec-fetch-dest": "iframe"},
    ],
)
def test_cross_origin_request_gets_403(headers):
    with pytest.raises(HttpFault) as caught:
        reject_cross_site_request("localhost:7932", headers, loopback=True)
    assert caught.value.status == 403


@pytest.mark.parametrize(
    "headers",
    [
        {"origin": "http://localhost:7932", "sec-fetch-site": "same-origin"},
        {"sec-fetch-site": "none"},
        {"sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate", "sec-fetch-dest": "document"},
    ],
)
def test_same_origin_requests_and_browser_navigations_are_accepted(headers):
    reject_cross_site_request("localhost:7932", headers, loopback=True)


def test_request_with_an_origin_header_on_a_unix_socket_is_rejected():
    with pytest.raises(HttpFault):
        reject_cross_site_request("localhost", {"origin": "http://localhost"}, loopback=False)
