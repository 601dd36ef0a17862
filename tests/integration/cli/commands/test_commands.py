"""Commands against a fake cluster, in a thread of this process: output, exit codes and errors."""

import json
import re

import attrs
import pytest
import trio
from shoal.agent.errors import Refused
from shoal.capabilities import NodeCapabilities
from shoal.placement import NodeState, NodeVitals, Schedulable


async def test_members_prints_a_table_of_all_nodes(shoal, backend, make_node):
    backend.view = backend.view.replace(attrs.evolve(make_node(2), schedulable=Schedulable.DRAINING))
    code, out, err = await shoal("members")
    lines = [line.split() for line in out.splitlines()]
    assert (code, err) == (0, "")
    assert lines[0] == ["NAME", "STATE", "SINCE", "SEEN", *"ADDRESS ARCH CPUS RAM FREE LOAD GPU NOTE".split()]  # noqa: SIM905 - as it is printed
    assert lines[1] == ["n1", "alive", "5m", "1s", "127.0.0.1:7001", "amd64", "4", "15.6G", "7.8G", "0.10", "-", "here"]
    assert lines[2][-5:] == ["1", "x", "GPU", "7.8G", "draining"]
    assert "\x1b" not in out


@pytest.mark.parametrize(
    ("form", "check"),
    [
        ("wide", lambda out: "GENERATION" in out and f"{3:032x}" in out),
        ("json", lambda out: [node["name"] for node in json.loads(out)["nodes"]] == ["n1", "n2", "n3"]),
        ("jsonl", lambda out: [json.loads(line)["name"] for line in out.splitlines()] == ["n1", "n2", "n3"]),
        ("name", lambda out: out == "n1\nn2\nn3\n"),
    ],
)
async def test_members_lists_the_nodes_in_every_output_format(shoal, form, check):
    code, out, _ = await shoal("members", "-o", form)
    assert code == 0
    assert check(out)


async def test_members_state_flag_lists_only_nodes_in_that_state(shoal, backend, make_node):
    backend.view = backend.view.replace(make_node(2, state=NodeState.DEAD))
    assert (await shoal("members", "--state", "dead", "-o", "name"))[1] == "n2\n"


async def test_find_prints_the_best_node_first(shoal, backend, make_node):
    backend.view = backend.view.replace(make_node(2, load=300))
    assert await shoal("find", "gpu_nvidia, gpu_vram_mb>=8000", "-o", "name") == (0, "n3\nn2\n", "")
    assert (await shoal("find", "gpu_nvidia", "--limit", "1", "-o", "name"))[1] == "n3\n"
    for option in (("--count", "2"), ("--spread", "zone")):
        code, _, err = await shoal("find", "--limit", "1", *option)
        assert code == 2
        assert "--limit cannot be used with --count or --spread" in err
    assert (await shoal("find", "-o", "name"))[0] == 0


async def test_find_without_a_match_exits_with_3_and_prints_the_reason(shoal):
    code, out, err = await shoal("find", "gpu_vram_mb>=80GB, zoone=a")
    assert (code, out) == (3, "")
    assert err.startswith("shoal: no node fits, and no known node ever can")
    assert "3 nodes known, data from 1.0 s ago" in err
    assert ["zoone=a", "3", "n1,", "n2,", "n3"] in [line.split() for line in err.splitlines()]
    assert "no known node has zoone" in err
    code, out, err = await shoal("find", "zoone=a", "-o", "json")
    assert (code, json.loads(out)["nodes"], json.loads(out)["explanation"]["verdict"]) == (3, [], "infeasible")


async def test_find_without_a_match_on_a_lone_node_suggests_shoal_doctor(shoal, backend):
    """A node that did not know any other once said that no known node fits, and advised to add one."""
    for node_id in [record.node_id for record in backend.view.records if record.node_id != backend.view.here]:
        backend.view = backend.view.remove(node_id)
    code, _, err = await shoal("find", "zone=elsewhere")
    assert (code, err.splitlines()[0]) == (
        3,
        "shoal: this node does not fit, and it knows no other node; if you expect others, run shoal doctor",
    )


async def test_a_syntax_error_points_at_its_column(shoal):
    code, out, err = await shoal("find", "gpu_nvidia, gpu_vram_mb>>8000")
    assert (code, out) == (2, "")
    lines = err.splitlines()
    assert lines[0].startswith("shoal: column 24: ")
    assert lines[1] == "  gpu_nvidia, gpu_vram_mb>>8000"
    assert lines[2].index("^") == lines[1].index(">>")
    assert lines[3].startswith("  hint: ")
    assert (await shoal("wait", "--members", "1", "--matching", "a>>b"))[0] == 2


async def test_selector_flag_accepts_kubernetes_syntax_and_rejects_requirement_syntax(shoal):
    assert (await shoal("find", "--selector", "gpu_nvidia=true,!spot", "-o", "name"))[1].split() != []
    code, _, err = await shoal("find", "--selector", "gpu_nvidia, gpu_vram_mb>=8000")
    assert code == 2
    lines = err.splitlines()
    assert lines[1] == "  gpu_nvidia, gpu_vram_mb>=8000"
    assert lines[2].index("^") == lines[1].index(">=")
    assert "write a requirement instead of --selector" in lines[3]


async def test_syntax_error_in_a_long_requirement_shows_only_the_text_around_the_error(shoal):
    text = ", ".join(f"label_{number}" for number in range(60)) + ", x>>1"
    lines = (await shoal("find", text))[2].splitlines()
    assert len(lines[1]) <= 102
    assert lines[1][lines[2].index("^") :].startswith(">>")


async def test_show_prints_one_nodes_details_and_suggests_a_name_for_a_typo(shoal, backend, make_node):
    code, out, _ = await shoal("show", "n3")
    assert code == 0
    assert ["gpu_vram_mb", "24564"] in [line.split() for line in out.splitlines()]
    assert json.loads((await shoal("show", "n3", "-o", "json"))[1])["weight"] == 100
    code, _, err = await shoal("show", "n33")
    assert code == 3
    assert "did you mean n3?" in err
    code, _, err = await shoal("show", "000")
    assert (code, err) == (3, "shoal: no node is called '000'\n  hint: an id prefix needs at least 4 characters\n")
    backend.view = backend.view.replace(attrs.evolve(make_node(2), name="001"))
    assert "did you mean 001?" in (await shoal("show", "000"))[2]


async def test_requirement_given_as_a_node_name_gets_an_explanatory_error(shoal):
    for words in (("show", "ram_mb>=4G"), ("explain", "build", "arch=amd64"), ("cordon", "arch!=amd64")):
        code, _, err = await shoal(*words)
        assert (code, "a requirement, not a node" in err) == (3, True), words


async def test_text_from_other_machines_cannot_control_the_terminal(shoal, backend, make_node):
    backend.view = backend.view.replace(attrs.evolve(make_node(2), name="evil\x1b[2J\n\x07"))
    for arguments in (("members",), ("members", "-o", "name"), ("show", f"{2:032x}")):
        out = (await shoal(*arguments))[1]
        assert "\x1b" not in out
        assert "\x07" not in out


async def test_status_prints_the_agents_state_in_every_output_format(shoal, backend):
    backend.view = backend.view.with_isolated(isolated=True)
    out = (await shoal("status"))[1]
    assert ["members", "3", "alive"] in [line.split() for line in out.splitlines()]
    assert "isolated  yes" in out
    assert "calls.status" in (await shoal("status", "-o", "wide"))[1]
    assert json.loads((await shoal("status", "-o", "json"))[1])["members"]["alive"] == 3
    assert (await shoal("status", "-o", "name"))[1] == "n1\n"
    assert "hears no other node" in (await shoal("members"))[2]


async def test_labels_set_infers_the_value_type_from_the_text(shoal, backend):
    assert await shoal("labels", "set", "rack=7", "ssd=true", "zone=us east", 'code="7"') == (0, "", "")
    assert backend.operator_labels == {"rack": 7, "ssd": True, "zone": "us east", "code": "7"}
    out = (await shoal("labels"))[1]
    assert ["ssd", "Bool", "true", "set", "by", "root"] in [line.split() for line in out.splitlines()]
    assert json.loads((await shoal("labels", "list", "-o", "json"))[1])["labels"]["rack"] == 7
    assert (await shoal("labels", "list", "-o", "name"))[1].split() == list(backend.operator_labels)
    code, _, err = await shoal("labels", "unset", "rack", "ssd", "nope")
    assert (code, backend.operator_labels) == (4, {"zone": "us east", "code": "7"})
    assert "nope" in err
    code, _, err = await shoal("labels", "unset", "zonee", "nope")
    assert (code, backend.operator_labels) == (3, {"zone": "us east", "code": "7"})
    assert err == "shoal: these labels were not set: zonee, nope\n  hint: did you mean zone?\n"
    code, _, err = await shoal("labels", "set", "ok=1", "7up=1")
    assert code == 2
    assert "begins with a letter, got '7up'" in err
    assert (await shoal("labels", "set", "a=1", "a=2"))[::2] == (
        2,
        "shoal: a is given twice with different values\n  hint: keep only one of the values\n",
    )
    assert await shoal("labels", "set", "code='7'", 'code="7"') == (0, "", ""), "giving the same value twice is allowed"
    assert backend.operator_labels == {"zone": "us east", "code": "7"}
    told = "warning: cache_mb=32 means 32 MiB; write cache_mb=32GiB for GiB\n"
    assert await shoal("labels", "set", "cache_mb=32") == (0, "", told), "the value may be intended"
    told = "warning: a is one label with the text '1,b=2'; to set several labels, separate them by spaces\n"
    assert await shoal("labels", "set", "a=1,b=2", "teams=red,blue") == (0, "", told)
    assert backend.operator_labels["a"] == "1,b=2"


async def test_action_commands_print_their_result_as_json_on_request(shoal, backend, make_node):
    backend.gate.set()
    backend.view = backend.view.replace(make_node(3, state=NodeState.DEAD))
    for arguments, told in (
        (("wait", "--members", "1"), {"alive": 2, "known": 3}),
        (("join", "10.0.0.1", "10.0.0.2"), {"asked": 2, "answered": 1}),
        (("cordon",), {"node_id": f"{1:032x}", "name": "n1", "changed": True}),
        (("forget", "n3"), {"node_id": f"{3:032x}", "name": "n3"}),
        (("leave",), {"left": True}),
    ):
        _, out, err = await shoal(*arguments, "-o", "json")
        assert err == ""
        assert told.items() <= json.loads(out).items()


async def test_join_forget_and_leave_return_the_expected_output_and_exit_codes(shoal, backend, make_node):
    backend.gate.set()
    assert (await shoal("join", "10.0.0.1", "10.0.0.2"))[:2] == (4, "1 of 2 addresses answered\n")
    assert (await shoal("join", "10.0.0.1"))[0] == 75
    assert (await shoal("forget", "n3"))[0] == 5
    backend.view = backend.view.replace(make_node(3, state=NodeState.DEAD))
    assert (await shoal("forget", "n3"))[:2] == (0, "n3 is forgotten\n")
    assert await shoal("leave", "-o", "table") == (0, "left the cluster; the agent stops\n", "")
    assert backend.log[-2:] == ["leave", "stop"]


async def test_wait_prints_the_node_count_or_exits_with_75_on_timeout(shoal):
    assert (await shoal("wait", "--members", "3"))[:2] == (0, "3 alive\n")
    code, _, err = await shoal("wait", "--members", "9", "--timeout", "0.05")
    assert code == 75
    assert "there are fewer than 9 nodes alive after 0.05 s" in err
    err = (await shoal("wait", "--members", "1", "--matching", "a=1", "--timeout", "0.05"))[2]
    assert "there is no node matching 'a=1' alive after 0.05 s" in err


async def subscribed(backend):
    """Waits until the command in the other thread has subscribed."""
    for _ in range(2000):
        if backend.subscriptions._subscriptions:
            return
        await trio.sleep(0.005)


async def test_watch_prints_changes_as_they_come(shoal, backend, make_node, monkeypatch):
    def enough():
        raise Refused("enough")

    results = []

    async def watch(form):
        results.append(await shoal("watch", "-o", form))

    for form in ("table", "jsonl", "name"):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, form)
            await subscribed(backend)
            backend.change(make_node(2, state=NodeState.DEAD), "failed")
            await trio.testing.wait_all_tasks_blocked(0.05)
            monkeypatch.setattr(backend, "now", enough)
            backend.change(make_node(3), "record")
        monkeypatch.undo()
    table, lines, names = results
    assert [line.split()[1:3] for line in table[1].splitlines()][-2:] == [["snapshot", "n3"], ["failed", "n2"]]
    *events, end = [json.loads(line) for line in lines[1].splitlines()]
    assert [event["event"] for event in events] == ["snapshot", "failed"]
    assert end == {"error": {"kind": "refused", "message": "enough", "hint": None}}
    assert names[1].split() == ["n1", "n2", "n3", "n2"]
    assert (table[0], table[2]) == (5, "shoal: enough\n")


async def test_watch_prints_the_old_and_new_values_of_each_change(shoal, backend, make_node, monkeypatch):
    def enough():
        raise Refused("enough")

    def with_labels(**changes):
        labels = {key: value for key, value in {**make_node(2).capabilities.labels, **changes}.items() if value != ""}
        return attrs.evolve(make_node(2), capabilities=NodeCapabilities(labels))

    results = []

    async def watch():
        results.append(await shoal("watch", "--vitals"))

    async def change(*event, **more):
        """Waits after each change, because changes that queue up are merged."""
        backend.change(*event, **more)
        await trio.testing.wait_all_tasks_blocked(0.05)

    moved = attrs.evolve(with_labels(rack=8), addr="127.0.0.1:7009", schedulable=Schedulable.CORDONED)
    twin = attrs.evolve(make_node(7), name="n2", node_id="f" * 32)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await subscribed(backend)
        await change(with_labels(rack=7, tier="go\x1b[2Jld"))
        await change(with_labels(rack=8, cpu_count=True, arch=""))
        await change(with_labels(**{f"l{number}": number for number in range(20)}))
        loaded = attrs.evolve(with_labels(rack=8), vitals=NodeVitals(load1_centi=150, ram_available_mb=2048))
        await change(loaded, "vitals")
        await change(attrs.evolve(with_labels(rack=8), addr=moved.addr), "address")
        await change(moved, "schedule")
        await change(attrs.evolve(moved, generation=2), "replaced")
        await change(twin, "name-conflict", other=moved)
        await change(attrs.evolve(make_node(9), capabilities=None), "joined")
        await change(make_node(9))
        monkeypatch.setattr(backend, "now", enough)
        backend.change(make_node(3), "record")
    cells = [re.split(" {2,}", line) for line in results[0][1].splitlines()][3:]
    told = [line[5] if len(line) > 5 else "" for line in cells]
    assert told == [
        "+rack=7, +tier=go�[2Jld",
        "-arch, cpu_count 4 -> true, rack 7 -> 8, -tier",
        "+arch=amd64, cpu_count true -> 4, +l0=0, +l1=1, +l10=10, +l11=11, +l12=12, +l13=13 and 15 more",
        "load 1.50, 2.0G free",
        "was 127.0.0.1:7002",
        "schedulable yes -> cordoned",
        "generation 1 -> 2",
        "ffffffff has the same name as 00000000 at 127.0.0.1:7009",
        "",
        "6 labels",
    ]


async def test_status_shows_whether_the_agent_has_joined_and_its_seed_count(shoal, backend, monkeypatch):
    async def row(form="table", **facts):
        monkeypatch.setattr(backend, "status", lambda: {"name": "n1", **facts})
        rows = dict(line.split(maxsplit=1) for line in (await shoal("status", "-o", form))[1].splitlines())
        return rows.get("joined"), rows.get("seeds")

    assert await row(joined=True, seeds=["a:1", "b:2"]) == ("yes, 2 seeds", None)
    assert await row("wide", joined=True, seeds=["a:1"]) == ("yes, 1 seed", "a:1")
    assert await row(joined=False, seeds=["a:1", "b:2"]) == ("no, 2 seeds: a:1, b:2", None)
    assert await row(joined=False, seeds=[]) == ("no, and no seeds to join through", None)
    assert await row(joined=True, seeds=[]) == ("yes, without seeds", None)
    assert await row() == (None, None)


async def test_unreachable_node_is_marked_in_members_and_excluded_from_find(shoal, backend, make_node):
    backend.view = backend.view.replace(attrs.evolve(make_node(2), unreachable=True))
    assert "unreachable" in (await shoal("members"))[1].splitlines()[2]
    assert "n2" not in (await shoal("find", "-o", "name"))[1].split()
    assert "other nodes cannot reach it" in (await shoal("explain", "arch", "n2"))[1]
    assert "unreachable" in (await shoal("show", "n2"))[1]
    assert "unreachable" not in (await shoal("show", "n3"))[1]
    assert json.loads((await shoal("show", "n2", "-o", "json"))[1])["unreachable"] is True


async def test_a_node_whose_udp_is_broken_is_marked(shoal, backend, make_node):
    backend.view = backend.view.replace(attrs.evolve(make_node(2), udp_broken=True))
    assert "udp broken" in (await shoal("members"))[1].splitlines()[2]
    assert "udp broken" in (await shoal("find"))[1]
    assert "udp_broken" in (await shoal("show", "n2"))[1]
    assert "udp_broken" not in (await shoal("show", "n3"))[1]
    rows = {row["name"]: row["udp_broken"] for row in json.loads((await shoal("members", "-o", "json"))[1])["nodes"]}
    assert rows == {"n1": False, "n2": True, "n3": False}
    assert json.loads((await shoal("show", "n3", "-o", "json"))[1])["udp_broken"] is False


async def test_invalid_command_line_options_exit_with_2_or_get_a_hint(shoal):
    code, out, err = await shoal("find", "--lmit", "3")
    assert (code, out) == (2, "")
    assert "did you mean --limit?" in err
    told = json.loads((await shoal("find", "--lmit", "3", "-o", "json"))[1])["error"]
    assert (told["message"], told["hint"]) == ("unrecognized arguments: --lmit", "did you mean --limit?")
    assert "put the whole requirement in quotes" in (await shoal("find", "ram_mb", ">=", "4GiB"))[2]
    assert "shoal wait --job 4" in (await shoal("wait", "4"))[2]
    assert "shoal jobs 11 says why" in (await shoal("explain", "11"))[2]
    assert (await shoal("find", "--lim", "3"))[0] == 2
    assert (await shoal("find", "--limit", "0"))[0] == 2
    assert (await shoal("members", "-o", "xml"))[0] == 2
    assert (await shoal("labels", "set", "novalue"))[0] == 2
