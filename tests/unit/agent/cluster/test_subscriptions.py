import pytest
from shoal.agent.cluster.subscriptions import KEPT, Missed, NodeEvent, Subscriptions
from shoal.placement.nodes.node_record import NodeRecord


def event(kind, node="n1", **fields):
    return NodeEvent(kind=kind, node_id=node, record=NodeRecord(node_id=node), at=1.0, **fields)


def taken(subscription):
    changes = []
    while (change := subscription.take()) is not None:
        changes.append("missed" if isinstance(change, Missed) else change.kind)
    return changes


def test_a_subscriber_gets_every_change_in_order():
    watchers = Subscriptions()
    with watchers.subscribe() as one, watchers.subscribe() as two:
        for kind in ("joined", "record", "failed"):
            watchers.publish(event(kind))
        assert taken(one) == taken(two) == ["joined", "record", "failed"]


def test_a_subscriber_that_falls_behind_is_told_once_and_goes_on():
    watchers = Subscriptions()
    with watchers.subscribe(limit=3) as slow:
        for number in range(100):
            watchers.publish(event("record", f"n{number}"))
        assert len(slow._queue) == 0
        assert taken(slow) == ["missed"]
        watchers.publish(event("left"))
        assert taken(slow) == ["left"]


def test_what_a_slow_reader_has_to_read_is_merged_node_by_node():
    watchers = Subscriptions("boot")
    with watchers.subscribe(limit=4) as slow:
        watchers.publish(event("record", keys=("rack",)))
        watchers.publish(event("joined", "n2"))
        for _ in range(100):
            watchers.publish(event("suspected"))
            watchers.publish(event("refuted"))
        watchers.publish(event("record", keys=("zone",)))
        changes = [slow.take() for _ in range(4)]
        assert [(change.node_id, change.kind) for change in changes] == [
            ("n2", "joined"),
            ("n1", "suspected"),
            ("n1", "refuted"),
            ("n1", "record"),
        ]
        assert changes[-1].keys == ("rack", "zone")
        assert changes[-1].revision == 203
        assert taken(slow) == []


def test_each_restart_of_a_node_is_told_to_a_slow_reader():
    watchers = Subscriptions()
    with watchers.subscribe() as slow:
        for _ in range(3):
            watchers.publish(event("replaced"))
            watchers.publish(event("record"))
        assert taken(slow) == ["replaced", "replaced", "replaced", "record"]


def test_vitals_of_any_number_of_nodes_wait_once_each_and_behind_what_is_newer():
    watchers = Subscriptions()
    with watchers.subscribe(vitals=True, limit=3) as slow:
        for _ in range(2):
            for number in range(10):
                watchers.publish(event("vitals", f"n{number}"))
        watchers.publish(event("replaced", "n5"))
        assert taken(slow) == ["replaced", *["vitals"] * 9]


def test_vitals_stand_where_their_reader_is():
    watchers = Subscriptions("boot")
    with watchers.watch(vitals=True) as slow:
        watchers.publish(event("vitals", "n2"))
        watchers.publish(event("failed"))
        assert [slow.take().revision for _ in range(2)] == [1, 1]
    with watchers.resume("boot-1", [event("vitals")]) as resumed:
        assert resumed.take().revision == 1


def test_vitals_are_only_for_those_who_ask():
    watchers = Subscriptions()
    with watchers.subscribe() as plain, watchers.subscribe(vitals=True) as all_of_it:
        watchers.publish(event("vitals"))
        assert taken(plain) == []
        assert taken(all_of_it) == ["vitals"]


def test_a_subscription_ends_with_its_block():
    watchers = Subscriptions()
    with watchers.subscribe() as gone:
        pass
    watchers.publish(event("joined"))
    assert taken(gone) == []
    assert len(watchers) == 0


def resumed(watchers, token):
    with watchers.resume(token) as subscription:
        return taken(subscription)


def test_a_watcher_resumes_where_it_was():
    watchers = Subscriptions("boot")
    with watchers.watch(vitals=False) as first:
        watchers.publish(event("joined"))
        assert first.take().revision == 1
    token = watchers.token
    for kind in ("record", "vitals", "failed"):
        watchers.publish(event(kind))
    assert resumed(watchers, token) == ["record", "failed"]
    assert resumed(watchers, "boot-2") == ["failed"]
    assert resumed(watchers, watchers.token) == []


def test_a_watcher_of_vitals_resumes_with_those_of_all_nodes():
    watchers = Subscriptions("boot")
    with watchers.watch(vitals=True):
        watchers.publish(event("failed"))
    with watchers.resume("boot-0", [event("vitals"), event("vitals", "n2")]) as subscription:
        watchers.publish(event("vitals", "n2"))
        assert taken(subscription) == ["failed", "vitals", "vitals"]


def test_a_resumed_watcher_hears_what_comes_after():
    watchers = Subscriptions("boot")
    with watchers.watch(vitals=False):
        watchers.publish(event("joined"))
    with watchers.resume("boot-0") as subscription:
        watchers.publish(event("left"))
        assert taken(subscription) == ["joined", "left"]


@pytest.mark.parametrize(
    "token", ["", "boot", "boot-", "boot-3", "other-1", "boot--1", "boot-x", "boot-²", "-1", "boot-" + "9" * 99]
)
def test_a_token_that_is_not_of_this_run_resumes_nothing(token):
    watchers = Subscriptions("boot")
    with watchers.watch(vitals=False):
        watchers.publish(event("joined"))
    assert watchers.resume(token) is None


def test_what_is_not_kept_any_more_resumes_nothing():
    watchers = Subscriptions("boot")
    with watchers.watch(vitals=False):
        pass
    for number in range(KEPT + 1):
        watchers.publish(event("record", f"n{number}"))
    assert watchers.resume("boot-0") is None
    assert len(resumed(watchers, "boot-1")) == KEPT


def test_nothing_is_kept_until_somebody_watches():
    watchers = Subscriptions("boot")
    with watchers.subscribe():
        assert watchers.is_needed
    assert not watchers.is_needed
    with watchers.watch(vitals=False):
        pass
    assert watchers.is_needed
    assert Subscriptions().token != Subscriptions().token
