"""Answers of the calls, over a real socket."""

import attrs
import trio
from shoal.agent.api.calls.table import api_for
from shoal.agent.callers.caller import Caller, Level
from shoal.placement import NodeRecord, NodeState, Schedulable


async def test_status_counts_members_by_state(answer, backend, make_node):
    backend.view = backend.view.replace(make_node(2, state=NodeState.SUSPECT)).with_isolated(isolated=True)
    status = await answer("status")
    assert status["members"] == {"alive": 2, "suspect": 1, "dead": 0, "left": 0}
    assert (status["name"], status["isolated"], status["calls"]) == ("n1", True, {"status": 1})


async def test_members_are_sorted_by_name_and_can_be_filtered_by_state(answer, backend, make_node):
    backend.view = backend.view.replace(make_node(2, state=NodeState.DEAD))
    rows = (await answer("members"))["nodes"]
    assert [row["name"] for row in rows] == ["n1", "n2", "n3"]
    assert rows[0]["here"] is True
    assert rows[2]["labels"]["gpu_vram_mb"] == 24564
    vitals = rows[2]["vitals"]
    assert {key: value for key, value in vitals.items() if value is not None} == {
        "ram_available_mb": 8000, "load1_centi": 10,
    }  # fmt: skip
    assert rows[2]["vitals_age_ms"] == 1000
    assert [row["name"] for row in (await answer("members", states=["dead"]))["nodes"]] == ["n2"]


async def test_node_rows_have_the_same_fields_even_when_values_are_unknown(answer, backend, make_node):
    """All rows have the same fields, and unknown values are null. So a script that reads one row can read all."""
    unread = NodeRecord(node_id="e" * 32, name="", error="version 9")
    backend.view = backend.view.replace(NodeRecord(node_id="f" * 32, name="new")).replace(unread)
    rows = [*(await answer("members"))["nodes"], *(await answer("find"))["nodes"]]
    assert len({tuple(row) for row in rows}) == 1
    shown = [(await answer("show", node=row["node_id"]))["node"] for row in rows]
    assert len({tuple(node) for node in shown}) == 1
    placed = [await answer("place", task={"requirement": asked}) for asked in ("gpu_nvidia", "gpu_count>=99")]
    assert len({tuple(answered) for answered in placed}) == 1
    assert set(await answer("find")) == set(await answer("find", requirement="nope", explain=True, review=True))


async def test_find_over_the_socket_returns_the_best_node_first(answer, backend, make_node):
    backend.view = backend.view.replace(make_node(2, load=350))
    found = await answer("find", requirement="gpu_nvidia, gpu_vram_mb>=8000")
    assert [row["name"] for row in found["nodes"]] == ["n3", "n2"]
    assert (found["total"], found["known"], found["isolated"]) == (2, 3, False)
    found = await answer("find", requirement="gpu_nvidia", limit=1)
    assert (len(found["nodes"]), found["total"]) == (1, 2)


async def test_find_without_a_match_includes_an_explanation_only_on_request(answer, backend, make_node):
    backend.view = (
        backend.view.replace(make_node(4, state=NodeState.DEAD))
        .replace(make_node(5, schedulable=Schedulable.CORDONED))
        .replace(NodeRecord(node_id="f" * 32, name="new"))
    )
    asked = "gpu_nvidia, gpu_vram_mb>=80000, zoone=a"
    assert (await answer("find", requirement=asked))["explanation"] is None
    found = await answer("find", requirement=asked, explain=True)
    told = found["explanation"]
    assert (found["nodes"], found["total"], found["known"]) == ([], 0, 6)
    assert (told["verdict"], told["excluded_count"]) == ("unknown", 6)
    assert [(total["text"], total["count"]) for total in told["totals"]] == [
        ("gpu_vram_mb>=80000", 5),
        ("zoone=a", 5),
        ("gpu_nvidia", 2),
        ("the cordon", 1),
    ]
    assert any("zoone" in hint for hint in told["hints"])


async def test_find_with_review_warns_about_a_questionable_requirement(answer):
    assert (await answer("find", requirement="has(gpu_nvidia)"))["warnings"] == []
    warnings = (await answer("find", requirement="has(gpu_nvidia)", review=True))["warnings"]
    assert "gpu_nvidia" in warnings[0]


async def test_a_syntax_error_names_its_column(answer):
    error = await answer("find", requirement="gpu_nvidia, gpu_vram_mb>>8000")
    assert error["kind"] == "bad-requirement"
    assert error["column"] in (24, 25, 26)


async def test_find_rejects_a_requirement_that_contradicts_itself(answer):
    error = await answer("find", requirement="ram_mb>=2000, ram_mb<=1000")
    assert error["kind"] == "bad-requirement"
    assert "no node can satisfy" in error["msg"]


async def test_show_accepts_a_node_name_an_id_or_a_unique_id_prefix(answer, backend, make_node):
    for wanted in ("n2", f"{2:032x}"):
        node = (await answer("show", node=wanted))["node"]
        assert (node["name"], node["schedulable"], node["devices"]) == ("n2", "yes", [])
    assert (await answer("show", node="0000"))["kind"] == "usage"
    backend.view = backend.view.remove(f"{2:032x}").remove(f"{3:032x}")
    assert (await answer("show", node="0000"))["node"]["name"] == "n1"


async def test_show_prefers_the_alive_node_among_equal_names(answer, backend, make_node):
    twin = attrs.evolve(make_node(9, state=NodeState.DEAD), name="n2")
    backend.view = backend.view.of([make_node(2), twin])
    assert (await answer("show", node="n2"))["node"]["state"] == "alive"


async def test_labels_are_set_atomically_and_can_be_listed_and_unset(answer, backend):
    assert (await answer("labels_set", labels={"rack": 7, "ssd": True}))["labels"] == {"rack": 7, "ssd": True}
    assert (await answer("labels_set", labels={"good": 1, "bad key": 1}))["kind"] == "bad-argument"
    assert (await answer("labels_list"))["labels"] == {"rack": 7, "ssd": True}
    assert (await answer("labels_unset", keys=["ssd", "none"]))["unset"] == ["ssd"]
    assert backend.operator_labels == {"rack": 7}


async def test_forget_removes_a_node_that_has_left_the_cluster(answer, backend, make_node):
    backend.view = backend.view.replace(make_node(3, state=NodeState.LEFT))
    assert (await answer("forget", node="n3"))["name"] == "n3"
    assert len(backend.view) == 2


async def test_join_fails_with_try_again_when_no_address_responds(answer, backend):
    backend.gate.set()
    error = await answer("join", addresses=["10.0.0.1"])
    assert (error["kind"], error["msg"]) == ("try-again", "10.0.0.1:7931 did not answer")


async def test_join_reports_a_host_name_that_does_not_resolve(answer, backend, monkeypatch):
    async def unknown(*_arguments, **_options):
        raise OSError("Name or service not known")

    monkeypatch.setattr("trio.socket.getaddrinfo", unknown)
    backend.gate.set()
    error = await answer("join", addresses=["alpha.example"])
    assert error["msg"] == (
        "alpha.example:7931 did not answer: alpha.example:7931 does not resolve: Name or service not known"
    )
    assert error["hint"] == "correct the name, or the DNS settings"


async def test_hanging_dns_lookup_does_not_delay_the_join_error(answer, backend, monkeypatch, autojump_clock):
    async def hangs(*_arguments, **_options):
        await trio.sleep_forever()

    monkeypatch.setattr("trio.socket.getaddrinfo", hangs)
    backend.gate.set()
    begun = trio.current_time()
    assert (await answer("join", addresses=["alpha.example"]))["msg"] == "alpha.example:7931 did not answer"
    assert trio.current_time() - begun < 2


async def test_wait_on_node_age_returns_when_a_fresh_measurement_arrives(backend, nursery, autojump_clock):
    async def measure():
        await trio.sleep(10)
        backend.change(attrs.evolve(backend.view.get(backend.node_id), vitals_at=backend.time), "vitals")

    backend.time += 100
    nursery.start_soon(measure)
    api, arguments = api_for(backend), {"members": 1, "requirement": "node.age<5"}
    with trio.fail_after(15):
        answer = await api.run_command_for_host_program(
            api.get_call("wait"), arguments, Caller(0, frozenset(), Level.ADMIN)
        )
    assert answer["alive"] == 1
