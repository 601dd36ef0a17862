"""Waiters and nodes of release 0.2 and of today share a line."""

from concurrent.futures import ThreadPoolExecutor

import scene
from releases import TODAY

OLD = "78ccd073"


def test_waiting_requests_from_old_and_new_agents_are_granted_on_nodes_of_both_releases(agents, directory, eventually):
    old, new = scene.start(agents, directory, old=(OLD, scene.GPU_BOX), new=(TODAY, scene.GPU_BOX))

    def fill(*nodes):
        for node in nodes:
            assert node.call("claim", {"claim_id": f"on-{node.name}", "gpus": 2, "ttl_s": 600})["granted"]

    def wait(asker, claim_id, **wanted):
        return asker.call("reserve", {"claim_id": claim_id, "wait_s": 60, **wanted}, 70)

    def tickets(node):
        return len(node.call("claims", {"waiters": True})["waiters"])

    with ThreadPoolExecutor() as pool:
        for asker, owner in ((old, new), (new, old)):
            fill(owner)
            large = pool.submit(wait, asker, "large", gpus=2, node=owner.name)
            eventually(lambda owner=owner: tickets(owner) == 1, "the first ticket")
            small = [pool.submit(wait, asker, f"small-{number}", gpus=1, node=owner.name) for number in range(2)]
            eventually(lambda owner=owner: tickets(owner) > 1, "further tickets")
            owner.call("release", {"claim_id": f"on-{owner.name}"})
            assert large.result()["ok"]
            assert not any(each.done() for each in small)
            asker.call("release", {"claim_id": "large"})
            for each in small:
                (claim,) = each.result()["claims"]
                asker.call("release", {"claim_id": claim["claim_id"], "node": owner.name})
            eventually(lambda owner=owner: not tickets(owner), "an empty line")

        def run_group(asker, claim_id):
            answer = wait(asker, claim_id, gpus=2, copies=2)
            asker.call("release", {"claim_id": claim_id})
            return sorted(claim["name"] for claim in answer["claims"])

        fill(old, new)
        groups = [pool.submit(run_group, asker, f"group-{number}") for number, asker in enumerate((new, old, new, old))]
        eventually(lambda: min(tickets(old), tickets(new)) >= 3, "the groups in line")
        for node in (old, new):
            node.call("release", {"claim_id": f"on-{node.name}"})
        assert [group.result() for group in groups] == [["new", "old"]] * 4


def test_waiting_request_gets_a_gpu_on_a_0_9_node_instead_of_integrated_graphics(agents, directory, eventually):
    ryzen = {**scene.GPU_BOX, "gpu_display_only": True}
    old, new = scene.start(agents, directory, old=("5c0da870", scene.GPU_BOX), new=(TODAY, ryzen))
    assert old.call("claim", {"claim_id": "first", "gpus": 2, "ttl_s": 600})["granted"]
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(new.call, "reserve", {"claim_id": "job", "wait_s": 60, "gpus": 1}, 70)
        eventually(lambda: old.call("claims", {"waiters": True})["waiters"], "the ticket")
        old.call("release", {"claim_id": "first"})
        assert [claim["name"] for claim in waiter.result()["claims"]] == ["old"]
