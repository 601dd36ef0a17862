import pytest
from shoal.agent.cluster.subscriptions import MAX_BACKLOG_EVENTS, EventsLost, NodeEvent, Subscriptions
from shoal.placement.nodes.node_record import NodeRecord


def event(kind, node="n1", **fields):
    return NodeEvent(kind=kind, node_id=node, record=NodeRecord(node_id=node), at=1.0, **fields)


def taken(subscription):
    changes = []
    while (change := subscription.pop_event()) is not None:
        changes.append("missed" if isinstance(change, EventsLost) else change.kind)
    return changes


def test_a_subscriber_gets_every_change_in_order():
    subscriptions = Subscriptions()
    with subscriptions.subscribe() as one, subscriptions.subscribe() as two:
        for kind in ("joined", "record", "failed"):
            subscriptions.publish(event(kind))
        assert taken(one) == taken(two) == ["joined", "record", "failed"]


def test_overflowing_subscriber_gets_one_missed_event_and_then_new_events():
    subscriptions = Subscriptions()
    with subscriptions.subscribe(limit=3) as slow:
        for number in range(100):
            subscriptions.publish(event("record", f"n{number}"))
        assert len(slow._queue) == 0
        assert taken(slow) == ["missed"]
        subscriptions.publish(event("left"))
        assert taken(slow) == ["left"]


def test_queued_events_of_a_slow_subscriber_are_merged_per_node():
    subscriptions = Subscriptions("boot")
    with subscriptions.subscribe(limit=4) as slow:
        subscriptions.publish(event("record", keys=("rack",)))
        subscriptions.publish(event("joined", "n2"))
        for _ in range(100):
            subscriptions.publish(event("suspected"))
            subscriptions.publish(event("refuted"))
        subscriptions.publish(event("record", keys=("zone",)))
        changes = [slow.pop_event() for _ in range(4)]
        assert [(change.node_id, change.kind) for change in changes] == [
            ("n2", "joined"),
            ("n1", "suspected"),
            ("n1", "refuted"),
            ("n1", "record"),
        ]
        assert changes[-1].keys == ("rack", "zone")
        assert changes[-1].revision == 203
        assert taken(slow) == []


def test_restart_events_are_not_merged_for_a_slow_subscriber():
    subscriptions = Subscriptions()
    with subscriptions.subscribe() as slow:
        for _ in range(3):
            subscriptions.publish(event("replaced"))
            subscriptions.publish(event("record"))
        assert taken(slow) == ["replaced", "replaced", "replaced", "record"]


def test_load_metric_events_are_queued_once_per_node_behind_other_events():
    subscriptions = Subscriptions()
    with subscriptions.subscribe(vitals=True, limit=3) as slow:
        for _ in range(2):
            for number in range(10):
                subscriptions.publish(event("vitals", f"n{number}"))
        subscriptions.publish(event("replaced", "n5"))
        assert taken(slow) == ["replaced", *["vitals"] * 9]


def watch(subscriptions, token="", vitals=None):
    subscription = subscriptions.subscribe(vitals=vitals is not None)
    assert subscription.start_or_resume_watch(token, vitals or ()) == ("resumed" if token else "snapshot")
    return subscription


def test_subscription_created_before_its_watch_starts_at_the_revision_of_the_watch():
    """A thread makes its queue outside the agent's loop. Its vitals must not lead back to before the snapshot."""
    subscriptions = Subscriptions("boot")
    queue = subscriptions.subscribe(vitals=True)
    subscriptions.publish(event("joined"))
    queue.start_or_resume_watch()
    subscriptions.publish(event("vitals"))
    assert queue.pop_event().revision == 1


def test_load_metric_events_carry_the_current_revision_of_their_subscriber():
    subscriptions = Subscriptions("boot")
    with watch(subscriptions, vitals=[]) as slow:
        subscriptions.publish(event("vitals", "n2"))
        subscriptions.publish(event("failed"))
        assert [slow.pop_event().revision for _ in range(2)] == [1, 1]
    with watch(subscriptions, "boot-1", [event("vitals")]) as resumed:
        assert resumed.pop_event().revision == 1


def test_load_metric_events_go_only_to_subscribers_that_opted_in():
    subscriptions = Subscriptions()
    with subscriptions.subscribe() as plain, subscriptions.subscribe(vitals=True) as all_of_it:
        subscriptions.publish(event("vitals"))
        assert taken(plain) == []
        assert taken(all_of_it) == ["vitals"]


def test_subscription_gets_no_events_after_its_with_block_exits():
    subscriptions = Subscriptions()
    with subscriptions.subscribe() as gone:
        pass
    subscriptions.publish(event("joined"))
    assert taken(gone) == []
    assert len(subscriptions) == 0


def resumed(subscriptions, token):
    with watch(subscriptions, token) as subscription:
        return taken(subscription)


def test_resumed_watch_replays_the_events_after_its_token():
    subscriptions = Subscriptions("boot")
    with watch(subscriptions) as first:
        subscriptions.publish(event("joined"))
        assert first.pop_event().revision == 1
    token = subscriptions.resume_token
    for kind in ("record", "vitals", "failed"):
        subscriptions.publish(event(kind))
    assert resumed(subscriptions, token) == ["record", "failed"]
    assert resumed(subscriptions, "boot-2") == ["failed"]
    assert resumed(subscriptions, subscriptions.resume_token) == []


def test_resumed_watch_of_load_metrics_gets_the_metrics_of_all_nodes():
    subscriptions = Subscriptions("boot")
    with watch(subscriptions, vitals=[]):
        subscriptions.publish(event("failed"))
    with watch(subscriptions, "boot-0", [event("vitals"), event("vitals", "n2")]) as subscription:
        subscriptions.publish(event("vitals", "n2"))
        assert taken(subscription) == ["failed", "vitals", "vitals"]


def test_resumed_watch_gets_new_events_after_the_replayed_events():
    subscriptions = Subscriptions("boot")
    with watch(subscriptions):
        subscriptions.publish(event("joined"))
    with watch(subscriptions, "boot-0") as subscription:
        subscriptions.publish(event("left"))
        assert taken(subscription) == ["joined", "left"]


@pytest.mark.parametrize(
    "token", ["", "boot", "boot-", "boot-3", "other-1", "boot--1", "boot-x", "boot-²", "-1", "boot-" + "9" * 99]
)
def test_invalid_or_foreign_resume_token_forces_a_resync(token):
    subscriptions = Subscriptions("boot")
    with watch(subscriptions):
        subscriptions.publish(event("joined"))
    assert subscriptions.subscribe().start_or_resume_watch(token) == ("resync" if token else "snapshot")


def test_resume_token_older_than_the_backlog_forces_a_resync():
    subscriptions = Subscriptions("boot")
    with watch(subscriptions):
        pass
    for number in range(MAX_BACKLOG_EVENTS + 1):
        subscriptions.publish(event("record", f"n{number}"))
    assert subscriptions.subscribe().start_or_resume_watch("boot-0") == "resync"
    assert len(resumed(subscriptions, "boot-1")) == MAX_BACKLOG_EVENTS


def test_event_backlog_is_kept_only_after_the_first_watch():
    subscriptions = Subscriptions("boot")
    with subscriptions.subscribe():
        assert subscriptions.must_publish_events
    assert not subscriptions.must_publish_events
    with watch(subscriptions):
        pass
    assert subscriptions.must_publish_events
    assert Subscriptions().resume_token != Subscriptions().resume_token
