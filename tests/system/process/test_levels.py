"""A real agent and a user of its group: changes that affect the cluster need an administrator."""

import grp
import json
import os

import pytest
from shoal.agent.client import Client
from shoal.agent.errors import ShoalError

pytestmark = pytest.mark.root
USER = 65534


def as_member(path, group, call, arguments):
    """Makes a call as another user.

    Returns the answer or the kind of error. Uses a child, because setuid is irreversible.
    """
    read, write = os.pipe()
    if (child := os.fork()) == 0:
        status = 1
        try:
            os.setgroups([])
            os.setgid(group)
            os.setuid(USER)
            try:
                with Client(str(path)) as client:
                    told = {"ok": client.call(call, arguments)}
            except ShoalError as error:
                told = {"err": error.kind, "hint": error.hint}
            os.write(write, json.dumps(told).encode())
            status = 0
        finally:
            os._exit(status)
    os.close(write)
    with os.fdopen(read) as answer:
        told = json.load(answer)
    os.waitpid(child, 0)
    return told


@pytest.fixture
def group():
    return next(entry for entry in grp.getgrall() if entry.gr_gid not in (0, os.getgid()))


def test_non_admin_user_cannot_override_detected_hardware_labels(agents, directory, group, shoal):
    directory.chmod(0o755)
    one = agents("one", api={"group": group.gr_name}, detect={"enabled": True}).start().ready()

    def member(call, **arguments):
        return as_member(one.socket, group.gr_gid, call, arguments)

    assert member("labels_set", labels={"rack": 7})["ok"]["labels"] == {"rack": 7}
    for labels in ({"gpu_count": 8}, {"arch": "s390x"}, {"ram_mb": 4_000_000, "rack": 8}):
        assert member("labels_set", labels=labels)["err"] == "no-permission"
    refused = member("fail", node="one", failure="exec-crash")
    assert refused["err"] == "no-permission"
    assert "group_calls" in refused["hint"]
    arch = one.call("show", {"node": "one"})["node"]["labels"]["arch"]
    assert one.call("history")["history"] == []

    # An administrator may change it. All nodes then see who set the label, and the detected value.
    assert shoal("labels", "set", "arch=s390x", agent=one).returncode == 0
    shown = shoal("show", "one", agent=one).stdout
    assert f"s390x   (set by root; detected: {arch})" in " ".join(shown.split()).replace("s390x (", "s390x   (")
    listed = shoal("labels", "list", agent=one).stdout
    assert ["rack", "Int", "7", "set", "by"] in [line.split()[:5] for line in listed.splitlines()]
    log = one.output()
    assert log.count("api.write") >= 6
    assert f"uid={USER}" in log
    assert "outcome=no-permission" in log


@pytest.mark.big
def test_other_nodes_see_which_user_set_a_label_or_recorded_a_failure(
    agents, directory, group, joined, eventually, shoal
):
    directory.chmod(0o755)
    settings = {"api": {"group": group.gr_name, "group_calls": ["fail"]}, "detect": {"enabled": True}}
    one = agents("one", **settings).start().ready()
    two = agents("two", gossip={"seeds": [one.address]}).start().ready()
    joined([one, two])
    assert as_member(one.socket, group.gr_gid, "labels_set", {"labels": {"rack": 7}})["ok"]
    assert as_member(one.socket, group.gr_gid, "fail", {"node": "two", "failure": "timeout"})["ok"]
    eventually(lambda: two.call("history")["history"], "the failure")
    (row,) = two.call("history")["history"]
    assert (row["recorded_by_name"], row["uid"]) == ("one", USER)
    assert f"uid {USER} on one" in shoal("history", agent=two).stdout
    sources = eventually(lambda: two.call("show", {"node": "one"})["node"]["label_sources"], "the label")
    assert sources == {"rack": {"source": "set", "uid": USER, "detected": None}}
    assert f"set by uid {USER} on that node" in shoal("show", "one", agent=two).stdout
    # The author of the label is the same after a restart.
    assert one.stop() == 0
    one.start().ready()
    assert one.call("labels_list")["sources"]["rack"]["uid"] == USER
