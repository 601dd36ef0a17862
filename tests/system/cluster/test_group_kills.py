"""A group or one claim is granted, while the agent of its caller or of a node is ended after each step."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

GPU = {"gpu_nvidia": True, "gpu_count": 1, "gpu_vram_mb": 24576, "ram_mb": 32768}
# Seconds of the group's lease. A claim whose node was killed before it answered is in the way for this long.
# Two thirds of it must cover an agent's restart on a loaded machine.
TTL = 24
# An agent that sends itself the signal in the file CONFIG.CALL when it has made or served that call.
DYING = """
import os, pathlib, sys
from shoal.agent.api import remote
from shoal.agent.node.claims import ledger

def is_of_bystander(given):
    return given["claim_id"] == "bystander"

def dying(function, read):
    async def wrapped(*args):
        answer = await function(*args)
        call, given = read(*args)
        if call == "renew_many":
            call, given = "renew", min((each["args"] for each in given["renewals"]), key=is_of_bystander)
        file = pathlib.Path(f"{sys.argv[-1]}.{call}")
        if (given.get("claim_id") or given.get("place", [""])[0]).startswith("group") and file.exists():
            number = int(file.read_text())
            file.unlink()
            os.kill(os.getpid(), number)
        return answer
    return wrapped

remote.RemoteCallSender.forward_call = dying(remote.RemoteCallSender.forward_call, lambda *args: args[2:4])
remote._check_and_run_remote_call = dying(
    remote._check_and_run_remote_call, lambda *args: (args[2]["call"], args[2]["args"])
)
ledger.TENTATIVE_CLAIM_SECONDS = 4
"""


@pytest.fixture
def nodes(agents, free_port, joined, eventually):
    addresses = {name: f"127.0.0.1:{free_port()}" for name in ("desk", "a", "b")}
    nodes = {}
    for name, address in addresses.items():
        gossip = {"bind": address, "seeds": list(addresses.values())}
        nodes[name] = agents(name, gossip=gossip, labels={} if name == "desk" else GPU)
        nodes[name].prelude = DYING
        nodes[name].start()
    joined(nodes.values())
    eventually(lambda: len(nodes["desk"].call("find", {"gpus": 1})["nodes"]) == 2, "both GPUs")
    return nodes


@pytest.mark.parametrize("victim", [pytest.param("desk", marks=pytest.mark.long), "a"])
def test_claim_survives_an_agent_sigterm_right_after_the_claim_and_renew_calls(nodes, eventually, victim):
    """`kill_steps.py` and `kill_forwarder.py` do this with SIGKILL."""
    dying = nodes[victim]

    def held():
        return [(claim["claim_id"], claim["fence"]) for claim in nodes["a"].call("claims")["claims"]]

    def restart_after(call):
        dying.process.wait(45)
        assert not dying.config.with_suffix(f".toml.{call}").exists()
        dying.start().ready()

    for call in ("claim", "renew"):
        dying.config.with_suffix(f".toml.{call}").write_text(str(int(signal.SIGTERM)))
    with ThreadPoolExecutor() as pool, nodes["desk"].client() as shoal:
        restarted = pool.submit(restart_after, "claim")
        with shoal.reserve(gpus=1, node="a", wait=80, ttl_s=TTL, claim_id="group-of-one") as claim:
            restarted.result(90)
            restart_after("renew")
            assert not nodes["a"].call("claim", {"claim_id": "rival", "gpus": 1})["granted"]
            assert (held(), claim.lost_reason) == ([("group-of-one", claim.fence)], None)
        eventually(lambda: held() == [], "the release")


@pytest.mark.parametrize(
    "number", [pytest.param(signal.SIGKILL, id="kill"), pytest.param(signal.SIGTERM, id="term", marks=pytest.mark.long)]
)
@pytest.mark.parametrize("victim", ["desk", pytest.param("a", marks=pytest.mark.long)])
def test_gang_claim_succeeds_even_if_an_agent_is_killed_at_any_step(nodes, eventually, victim, number):
    desk, dying = nodes["desk"], nodes[victim]

    def held():
        return sorted(claim["claim_id"] for name in "ab" for claim in nodes[name].call("claims")["claims"])

    def run_group(name):
        with desk.client() as client, client.reserve_group(2, gpus=1, wait=80, ttl_s=TTL, claim_id=name) as group:
            assert sorted(claim.node for claim in group) == ["a", "b"]
            eventually(lambda: held() == ["bystander", f"{name}.0", f"{name}.1"], "only the claims of the living")
            return group[0].lost_reason

    with (
        ThreadPoolExecutor() as pool,
        desk.client() as shoal,
        shoal.hold("bystander", node="a", memory_mb=64, ttl_s=600) as bystander,
        shoal.published("troupe", "main", "here"),
    ):
        for call in ("ticket", "claim", "renew"):
            eventually(lambda: nodes["b"].call("claim", {"claim_id": "first", "gpus": 1, "ttl_s": 600})["granted"])
            eventually(lambda: len(desk.call("find", {"gpus": 1})["nodes"]) == 1, "the claim in gossip")
            order = dying.config.with_suffix(f".toml.{call}")
            if call == "ticket":
                order.write_text(str(int(number)))
            group = pool.submit(run_group, f"group-{call}")
            if call != "ticket":
                eventually(lambda: shoal.claims(all=True).waiters, "the group in line")
                order.write_text(str(int(number)))
                nodes["b"].call("release", {"claim_id": "first"})
            dying.process.wait(45)
            dying.start().ready()
            nodes["b"].call("release", {"claim_id": "first", "node": "b"})
            assert group.result(90) is None
            eventually(lambda: held() == ["bystander"] and shoal.find("runtime(troupe)"), "the release and the runtime")
        assert bystander.lost_reason is None
