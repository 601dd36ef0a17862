import socket

import pytest
import trio
from shoal.agent.config.seed_sources import FileSeed
from shoal.agent.net.seeds import LOOKUP_TIMEOUT_SECONDS, resolve_seeds


class Resolver(trio.abc.HostnameResolver):
    """Returns the prepared answer for each name. With None, the lookup never ends."""

    def __init__(self, **answers):
        self.answers = answers
        self.asked = []

    async def getaddrinfo(self, host, port, *_how):
        self.asked.append(host.decode() if isinstance(host, bytes) else host)
        answer = self.answers.get(self.asked[-1].partition(".")[0])
        if answer is None:
            await trio.sleep_forever()
        if isinstance(answer, Exception):
            raise answer
        return [self._row(ip, port) for ip in answer]

    @staticmethod
    def _row(ip, port):
        if ":" in ip:
            return socket.AF_INET6, socket.SOCK_DGRAM, 17, "", (ip, port, 0, 0)
        return socket.AF_INET, socket.SOCK_DGRAM, 17, "", (ip, port)

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


@pytest.fixture
def resolver():
    def use(**answers):
        made = Resolver(**answers)
        trio.socket.set_custom_hostname_resolver(made)  # trio resets it after the test
        return made

    return use


async def test_seed_given_as_an_ip_address_needs_no_dns_lookup(resolver):
    resolver()
    found, failures = await resolve_seeds([("10.0.0.7", 7931), ("2001:db8::1", 7000)])
    assert (sorted(found), failures) == ([("10.0.0.7", 7931), ("2001:db8::1", 7000)], {})


async def test_seed_names_resolve_to_all_their_ipv4_and_ipv6_addresses_without_duplicates(resolver):
    resolver(a=["10.0.0.7", "2001:db8::7", "::ffff:10.0.0.7"], b=["10.0.0.7", "10.0.0.8"])
    found, failures = await resolve_seeds([("a.example", 7931), ("b.example", 7931), ("10.0.0.8", 7931)])
    assert sorted(found) == [("10.0.0.7", 7931), ("10.0.0.8", 7931), ("2001:db8::7", 7931)]
    assert failures == {}


async def test_each_failing_seed_is_reported_and_the_others_still_resolve(resolver):
    resolver(
        gone=socket.gaierror(-2, "Name or service not known"), odd=UnicodeError("label too long"), good=["10.0.0.9"]
    )
    found, failures = await resolve_seeds([("gone.example", 1), ("odd.example", 2), ("good.example", 3)])
    assert found == [("10.0.0.9", 3)]
    assert set(failures) == {"gone.example:1", "odd.example:2"}
    assert "not known" in failures["gone.example:1"]


async def test_hanging_dns_lookups_time_out_while_other_seeds_still_resolve(resolver, autojump_clock):
    resolver(good=["10.0.0.9"])
    started = trio.current_time()
    found, failures = await resolve_seeds(
        [("hangs.example", 7931), ("hangs-too.example", 7931), ("good.example", 7931)]
    )
    assert found == [("10.0.0.9", 7931)]
    assert set(failures) == {"hangs.example:7931", "hangs-too.example:7931"}
    assert "did not answer within 5 s" in failures["hangs.example:7931"]
    assert trio.current_time() - started == LOOKUP_TIMEOUT_SECONDS


async def test_seed_host_name_is_resolved_again_on_every_attempt(resolver):
    """The name cannot be resolved, then has a wrong address, then the right one."""
    made = resolver(seed=socket.gaierror(-3, "Temporary failure in name resolution"))
    assert (await resolve_seeds([("seed", 7931)]))[0] == []
    made.answers["seed"] = ["10.0.0.1"]
    assert (await resolve_seeds([("seed", 7931)]))[0] == [("10.0.0.1", 7931)]
    made.answers["seed"] = ["10.0.0.2"]
    assert (await resolve_seeds([("seed", 7931)]))[0] == [("10.0.0.2", 7931)]
    assert made.asked == ["seed"] * 3


async def test_an_empty_list_of_seeds_resolves_to_no_addresses_and_no_failures():
    assert await resolve_seeds([]) == ([], {})


async def test_a_lookup_that_hangs_does_not_lose_the_other_lines_of_a_seed_file(resolver, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "shoal.agent.net.seeds.LOOKUP_TIMEOUT_SECONDS", 1.0
    )  # real time, because a thread reads the file
    resolver()
    (tmp_path / "seeds").write_text("hangs.example\n10.0.0.9\n")
    found, failures = await resolve_seeds([FileSeed(str(tmp_path / "seeds"))])
    assert (found, list(failures)) == ([("10.0.0.9", 7931)], ["hangs.example:7931"])
