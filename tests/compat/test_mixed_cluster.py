"""Agents of all releases form one encrypted cluster, and claim each other's memory and GPUs."""

import contextlib
import time

import pytest
import scene
from releases import RELEASES, TODAY
from shoal.agent import ShoalError

# The releases between the first with claims and the last one mostly repeat these two.
WITH_CLAIMS = [RELEASES[1], *(pytest.param(each, marks=pytest.mark.big) for each in RELEASES[2:-1]), RELEASES[-1]]


def test_all_releases_share_members_labels_history_and_keys(agents, directory, eventually):
    made = scene.start(agents, directory, **{release: (release, scene.GPU_BOX) for release in (*RELEASES, TODAY)})
    names = {agent.name for agent in made}
    for agent in made:
        agent.call("labels_set", {"labels": {"says": agent.name}})
        agent.call("observe", {"node": agent.name, "task": "run a 7b model"})
    for agent in made:
        eventually(lambda agent=agent: {row["labels"].get("says") for row in agent.rows().values()} == names, "labels")
        eventually(lambda agent=agent: {row["name"] for row in agent.call("history")["history"]} == names, "history")

    def finds_and_places_all(agent):
        for requirement in ("gpu[vram_mb>=20GiB]*2", "gpu_nvidia, gpu_vram_mb>=24000, ram_mb>=100GiB"):
            if {row["name"] for row in agent.call("find", {"requirement": requirement})["nodes"]} != names:
                return False
        return agent.call("place", {"task": "run a 7b model", "options": {"count": len(made)}})["ok"]

    def pick_the_same(key):
        asked = {"task": "x", "options": {"pick": f"sticky:{key}"}}
        first, today = (agent.call("place", asked)["nodes"][0]["name"] for agent in (made[0], made[-1]))
        return first == today == made[1].call("place", {"task": "x", "options": {"key": key}})["nodes"][0]["name"]

    # On a busy machine, one of so many agents is often a suspect for a moment, and placement skips suspects.
    for agent in made:
        eventually(lambda agent=agent: finds_and_places_all(agent), f"all nodes in the answers of {agent.name}")
    eventually(lambda: all(map(pick_the_same, "abcdefgh")), "the same node for each key")
    for agent in made:
        agent.call("cordon")
    eventually(lambda: not any(agent.call("find")["nodes"] for agent in made), "the cordons")
    assert made[-1].stop() == 0
    eventually(lambda: all(agent.states()[TODAY] == "left" for agent in made[:-1]), "the leave")


@pytest.mark.parametrize("release", WITH_CLAIMS)
@pytest.mark.parametrize("today_asks", [False, True])
def test_claims_are_granted_renewed_and_released_between_agents_of_different_releases(
    agents, directory, eventually, release, today_asks
):
    asking, owning = (TODAY, release) if today_asks else (release, TODAY)
    asker, owner = scene.start(agents, directory, asker=(asking, scene.PLAIN), owner=(owning, scene.GPU_BOX))

    def call(name, claim_id, **more):
        return asker.call(name, {"claim_id": claim_id, "node": "owner", **more})

    def seen():
        row = asker.rows()["owner"]
        return row["gpus_taken"], row["vitals"]["reserved_mb"] or 0

    memory, card = call("claim", "memory", memory_mb=8192, ttl_s=600), call("claim", "card", gpus=[1], ttl_s=600)
    assert (memory["granted"], memory["memory_mb"], card["gpus"]) == (True, 8192, [1])
    assert call("claim", "card", gpus=[1], ttl_s=600)["fence"] == card["fence"] > memory["fence"]
    eventually(lambda: seen() == ([1], 8192), "the claims in gossip")
    for too_much in ({"gpus": 2}, {"gpus": [1]}, {"memory_mb": 131072 - 4096}):
        refused = call("claim", "more", **too_much)
        assert (refused["granted"], bool(refused["reason"])) == (False, True)

    task = {"description": "run a 7b model", "memory_request_mb": 1024}
    placed = asker.call("place_claim", {"task": task, "claim_id": "placed", "gpus": 1, "ttl_s": 600})
    assert (placed["node"]["name"], placed["claim"]["gpus"], placed["claim"]["memory_mb"]) == ("owner", [0], 1024)
    assert not asker.call("place_claim", {"task": task, "claim_id": "late", "gpus": 1})["ok"]
    assert call("release", "placed")["released"]
    with asker.client() as client, client.hold("held", node="owner", gpus=1) as held:
        assert held["gpus"] == [0]
        assert [each["claim_id"] for each in client.claims("owner")] == ["memory", "card", "held"]
    eventually(lambda: len(owner.call("claims")["claims"]) == 2, "the release of the held claim")

    assert call("renew", "card", ttl_s=60)["expires_s"] <= 60
    assert [call("release", each)["released"] for each in ("card", "card", "memory")] == [True, False, True]
    eventually(lambda: seen() == ([], 0), "the releases in gossip")


@pytest.mark.long
@pytest.mark.parametrize("first", ["asker", "owner"])
def test_held_claims_are_renewed_while_their_agents_are_upgraded_in_turn(agents, directory, eventually, first):
    old = "3e5c7697"  # the last release that renews each claim in a call of its own
    ttl_s = 60  # a restart may take two thirds of the lease, and takes over 10 s on a loaded machine
    made = scene.start(agents, directory, asker=(old, scene.PLAIN), owner=(old, scene.GPU_BOX))
    asker, owner = made
    with asker.client() as client, contextlib.ExitStack() as stack:
        held = [stack.enter_context(client.reserve(node="owner", cpus=0.01, ttl_s=ttl_s)) for _ in range(12)]
        for agent in made if first == "asker" else reversed(made):
            agent.stop()
            stopped = time.monotonic()
            agent.of_release(TODAY).start().ready()

            def are_renewed(stopped=stopped):
                since = time.monotonic() - stopped
                ages = [ttl_s - row["expires_s"] for row in owner.call("claims")["claims"]]
                return len(ages) == len(held) and max(ages) < since

            eventually(are_renewed, "a renewal of each claim")
        assert not any(claim.lost.is_set() for claim in held)
    eventually(lambda: not owner.call("claims")["claims"], "the releases")


def test_reserve_gets_whole_gpus_but_no_gpu_fractions_from_an_early_release_node(agents, directory, eventually):
    asker, owner = scene.start(agents, directory, asker=(TODAY, scene.PLAIN), owner=("1004c0c", scene.GPU_BOX))
    with asker.client() as client:
        with client.reserve_group(2, gpus=1, node="owner") as group:
            assert [claim["gpus"] for claim in group] == [[0], [1]]
            assert [len(gpu["claims"]) for gpu in client.gpus()] == [1, 1]
            assert len(client.claims(all=True)) == 2
        with client.reserve(gpus=2, wait=30) as claim:
            assert claim.env["CUDA_VISIBLE_DEVICES"] == "0,1"
    eventually(lambda: not owner.call("claims")["claims"], "the releases")
    for wanted in ({"gpus": 0.5}, {"gpus": 1, "handover": "secret"}):
        refused = asker.call("reserve", {"claim_id": "a", "wait_s": 30, **wanted}, 40)
        assert refused["verdict"] == "infeasible"
        assert "owner" in refused["reason"]
        assert "older" in refused["reason"]


@pytest.mark.parametrize("release", WITH_CLAIMS)
def test_an_upgrade_in_place_keeps_the_node_and_its_claims(agents, directory, eventually, release):
    asker, owner = scene.start(agents, directory, asker=(release, scene.PLAIN), owner=(release, scene.GPU_BOX))
    wanted = {"claim_id": "job", "node": "owner"}
    before = asker.call("claim", {**wanted, "gpus": [1], "memory_mb": 4096, "ttl_s": 600})
    owner.stop()
    owner.of_release(TODAY).start().ready()

    def is_back():
        row = asker.rows()["owner"]
        return (row["state"], row["gpus_taken"]) == ("alive", [1]) and row["generation"] > before["generation"]

    eventually(is_back, "the upgraded node with its claimed GPU")
    after = asker.call("renew", wanted)
    assert all(after[key] == before[key] for key in ("node_id", "fence", "gpus", "memory_mb", "holder", "uid"))
    assert asker.call("release", wanted)["released"]


def test_older_node_sees_only_ready_workers_and_newer_node_lists_the_older_nodes_workers(agents, directory, eventually):
    old, new = scene.start(agents, directory, old=("9aaedb20", scene.PLAIN), new=(TODAY, scene.PLAIN))
    with (
        old.client() as there,
        new.client() as here,
        here.hold("c", cpus=1),
        there.published("embed", "theirs", "h:1"),
        here.published("embed", "slow", "h:2", state="starting"),
        here.published("embed", "s", "-", state="supervising"),
        here.published("embed", "ours", "h:3", claim_id="c"),
        there.replica() as replica,
    ):
        eventually(lambda: [runtime.instance for runtime in there.show("new").runtimes] == ["ours"], "today's worker")
        (theirs,) = eventually(lambda: [each for each in here.workers("embed") if each.node == "old"], "the older one")
        assert (theirs.state, theirs.handle, theirs.user, theirs.claim_id) == ("ready", "h:1", None, None)
        eventually(lambda: {each.instance for each in replica.workers("embed")} == {"ours", "theirs"}, "the replica")
        with pytest.raises(ShoalError, match="older release, which does not know workers"):
            there.workers()
        with pytest.raises(ShoalError, match="older release"), there.published("embed", "w", "h", state="starting"):
            pass
    (refused,) = scene.run(TODAY, new, ["exec --on old --publish embed -- true"], "table")
    assert (refused["code"], "upgrade it to 0.4.0 for --publish" in refused["err"]) == (3, True)


def test_updates_go_by_gossip_until_the_last_older_member_is_upgraded(agents, directory, eventually):
    old, owner = scene.start(agents, directory, old=("2a01ce46", scene.PLAIN), owner=(TODAY, scene.GPU_BOX))

    def remark():
        return next(each for each in owner.call("doctor")["findings"] if each["check"] == "updates")

    def claim(gpu):
        owner.call("claim", {"claim_id": f"gpu{gpu}", "gpus": [gpu], "ttl_s": 600})
        eventually(lambda: gpu in old.rows().get("owner", {}).get("gpus_taken", ()), "the claim")

    claim(0)
    assert remark()["what"].endswith("older nodes: old")
    assert not old.call("status")["gossip"].get("items of unknown type")
    old.stop()
    old.of_release(TODAY).start().ready()
    eventually(lambda: owner.states()["old"] == "alive" and not remark()["todo"], "the upgrade")
    claim(1)
