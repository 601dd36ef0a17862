"""Lists of nodes: selection, order, columns, output formats, and `--watch`."""

import csv
import io
import json
import os
import pty
import select
import subprocess
import sys
import time
from types import SimpleNamespace

import attrs
import pytest
import trio
from shoal.agent.errors import Refused
from shoal.capabilities import NodeCapabilities
from shoal.placement import NodeState

from tests.deadlines import PATIENCE


@pytest.fixture
def labelled(backend):
    """Gives the nodes zones and slots. n2 is dead, and its slot is a text that looks like a number."""
    extra = {
        1: {"zone": "b", "slot": 9},
        2: {"zone": "a", "slot": "10", "ready": "true"},
        3: {"slot": 10, "ready": True},
    }
    for record in backend.view:
        number = int(record.name[1:])
        labels = NodeCapabilities({**record.capabilities.labels, **extra[number]})
        state = NodeState.DEAD if number == 2 else NodeState.ALIVE
        backend.view = backend.view.replace(attrs.evolve(record, capabilities=labels, state=state))
    return backend


@pytest.mark.parametrize(
    ("words", "names"),
    [
        ((), "n1 n2 n3"),
        (("n3", "n1"), "n1 n3"),
        (("zone=b",), "n1"),
        (("gpu_nvidia", "and", "has(slot)"), "n2 n3"),
        (("--filter", "node.state=dead"), "n2"),
        (("--filter", "gpu_nvidia"), "n2 n3"),
        (("slot>=10", "--filter", "node.name=n*"), "n2 n3"),
        (("n1", "n2", "--filter", "gpu_nvidia"), "n2"),
        (("--state", "alive", "--filter", "node.address=*:7003 | node.name=n0"), "n3"),
        (("--filter", "ram_mb>=1TiB"), ""),
    ],
)
async def test_members_takes_names_or_a_requirement(shoal, labelled, words, names):
    assert await shoal("members", *words, "-q") == (0, "".join(f"{name}\n" for name in names.split()), "")


async def test_invalid_members_arguments_get_an_error_with_a_hint(shoal, labelled):
    code, _, err = await shoal("members", "n9")
    assert (code, "no node is called 'n9'" in err) == (3, True)
    code, _, err = await shoal("members", "--filter", "zone>>5")
    assert (code, "zone>>5\n" in err, "^" in err) == (2, True, True)
    assert "did you mean node.state?" in (await shoal("members", "--filter", "state=dead"))[2]
    assert "did you mean zone?" in (await shoal("members", "zoone=b"))[2]
    for options, told in [
        (("--columns", "nam"), "did you mean name?"),
        (("--sort", "label:"), "there is no column 'label:'"),
        (("--sort", "price"), "write label:price"),
        (("--sort", "zzz"), "write label:zzz"),
        (("--sort", "cpus,ram"), "sorted by one key"),
        (("--columns", ",,"), "1 to 64 columns, got 0"),
        (("--columns", "name", "-o", "json"), "--columns works only with -o table, wide, csv, not with json"),
        (("--no-headers", "-q"), "--no-headers works only with"),
        (("-q", "-o", "json"), "-q prints only names"),
        (("--watch", "0.01"), "--watch: expected at least 0.1 seconds, got 0.01"),
    ]:
        code, out, err = await shoal("members", *options)
        assert (code, told in err) == (2, True), (options, out, err)


@pytest.mark.parametrize(
    ("options", "order"),
    [
        (("--sort", "load"), "n3 n2 n1"),
        (("--sort=-load",), "n1 n2 n3"),
        (("--sort", "label:slot"), "n1 n2 n3"),
        (("--sort=-label:zone",), "n1 n2 n3"),
        (("--sort", "label:zone"), "n2 n1 n3"),
        (("--sort", "state"), "n1 n3 n2"),
        (("--sort", "vram"), "n2 n3 n1"),
    ],
)
async def test_sort_orders_nodes_by_value_with_unknown_values_last(shoal, labelled, make_node, options, order):
    for number, load in ((1, 1100), (2, 200), (3, 30)):
        held = labelled.view.get(f"{number:032x}")
        labelled.view = labelled.view.replace(attrs.evolve(held, vitals=make_node(number, load=load).vitals))
    assert (await shoal("members", *options, "-q"))[1].split() == order.split()
    nodes = json.loads((await shoal("members", *options, "-o", "json"))[1])["nodes"]
    assert [node["name"] for node in nodes] == order.split()


async def test_columns_flag_selects_columns_and_quotes_ambiguous_text_labels(shoal, labelled):
    code, out, _ = await shoal("members", "--columns", "name,label:slot,label:ready,weight", "--sort", "name")
    assert code == 0
    assert [line.split() for line in out.splitlines()] == [
        ["NAME", "SLOT", "READY", "WEIGHT"],
        ["n1", "9", "-", "100"],
        ["n2", '"10"', '"true"', "100"],
        ["n3", "10", "true", "100"],
    ]
    out = (await shoal("find", "gpu_nvidia", "--columns", "name,ram,since", "--no-headers"))[1]
    assert [line.split() for line in out.splitlines()] == [["n3", "15.6G", "5m"]]
    assert "SCHEDULE" in (await shoal("members", "-o", "wide"))[1]


async def test_csv_output_has_raw_numbers_and_escapes_spreadsheet_formulas(shoal, labelled, backend, make_node):
    evil = attrs.evolve(make_node(2), name='a,"b"', capabilities=NodeCapabilities({"x": "=cmd|' /C calc'!A0"}))
    backend.view = backend.view.replace(evil)
    code, out, _ = await shoal("members", "-o", "csv", "--columns", "name,ram,load,seen,label:x,label:ready")
    rows = list(csv.reader(io.StringIO(out)))
    assert code == 0
    assert rows == [
        ["name", "ram_mb", "load1", "seen_s", "label:x", "label:ready"],
        ['a,"b"', "", "0.1", "1", "'=cmd|' /C calc'!A0", ""],
        ["n1", "16000", "0.1", "1", "", ""],
        ["n3", "16000", "0.1", "1", "", "true"],
    ]
    assert not (await shoal("find", "-o", "csv", "--no-headers"))[1].startswith("name")


async def test_find_quiet_prints_only_names_and_nothing_without_a_match(shoal, labelled):
    assert await shoal("find", "gpu_nvidia", "-q") == (0, "n3\n", "")
    assert await shoal("find", "ram_mb>=64TiB", "-q") == (3, "", "")
    assert (await shoal("find", "node.name=n1", "-q"))[1] == "n1\n"


async def test_show_accepts_several_nodes_and_defaults_to_the_local_node(shoal, labelled):
    code, out, _ = await shoal("show")
    assert (code, out.split()[:2]) == (0, ["name", "n1"])
    out = (await shoal("show", "n2", "n3"))[1]
    assert [line.split()[1] for line in out.splitlines() if line.startswith("name ")] == ["n2", "n3"]
    lines = [line.split() for line in out.splitlines()]
    assert [line[1] for line in lines if line[:1] == ["slot"]] == ['"10"', "10"]
    assert [line[1] for line in lines if line[:1] == ["ready"]] == ['"true"', "true"]
    assert ["since", "5m", "ago"] in lines
    nodes = json.loads((await shoal("show", "n2", "n3", "-o", "json"))[1])["nodes"]
    assert [node["name"] for node in nodes] == ["n2", "n3"]
    assert (await shoal("show", "n2", "n9"))[0] == 3


async def test_forget_all_dead_removes_only_the_dead_nodes(shoal, labelled, backend):
    assert await shoal("forget", "--all-dead") == (0, "n2 is forgotten\n", "")
    assert await shoal("forget", "--all-dead") == (0, "no node is dead\n", "")
    assert [record.name for record in backend.view] == ["n1", "n3"]
    assert (await shoal("forget"))[0] == 2
    assert (await shoal("forget", "n1", "--all-dead"))[0] == 2


async def test_history_since_lists_only_entries_within_the_duration(shoal, backend):
    await shoal("fail", "n2", "exec-crash", "go build")
    backend.time += 7200
    await shoal("fail", "n3", "exec-crash", "go build")
    names = {}
    for since in ("1h", "3h", "7d"):
        answer = json.loads((await shoal("history", "--since", since, "-o", "json"))[1])
        names[since] = sorted(row["name"] for row in answer["history"])
    assert names == {"1h": ["n3"], "3h": ["n2", "n3"], "7d": ["n2", "n3"]}
    assert (await shoal("history", "--since", "soon"))[0] == 2


@pytest.mark.parametrize(("word", "meant"), [("ls", "members"), ("nodes", "members"), ("info", "show or shoal status")])
async def test_command_names_from_other_tools_get_a_did_you_mean_hint(shoal, word, meant):
    code, _, err = await shoal(word)
    assert (code, f"did you mean shoal {meant}?" in err) == (2, True)


def _until(descriptor, text, within=PATIENCE):
    """Reads the output of the terminal until it contains the text, and returns it."""
    held, until = b"", time.monotonic() + within
    while text not in held and time.monotonic() < until:
        if select.select([descriptor], [], [], 0.1)[0]:
            held += os.read(descriptor, 1 << 16)
    assert text in held, held
    return held


async def test_watch_repeats_until_ctrl_c(shoal, backend, socket_path, make_node):
    def watched():
        ours, theirs = pty.openpty()
        command = [sys.executable, "-m", "shoal.agent.cli", "--socket", socket_path, "members", "--watch", "n3"]
        environment = {**os.environ, "TERM": "xterm", "COLUMNS": "150"}
        with subprocess.Popen(
            command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment, start_new_session=True
        ) as process:
            os.close(theirs)
            try:
                first = _until(ours, b"n3")
                backend.view = backend.view.replace(make_node(3, state=NodeState.SUSPECT))
                _until(ours, b"suspect")
                process.send_signal(2)
                code = process.wait(PATIENCE)
            finally:
                process.kill()
                os.close(ours)
        return first, code

    with trio.fail_after(30):
        first, code = await trio.to_thread.run_sync(watched)
    assert b"every 2 s" in first
    assert b"n1" not in first
    assert code == 130


async def test_members_watch_on_a_pipe_prints_the_lists_one_after_another(shoal, backend, socket_path):
    command = [
        sys.executable,
        "-m",
        "shoal.agent.cli",
        "--socket",
        socket_path,
        "members",
        "--watch=0.1",
        "-o",
        "csv",
        "--no-headers",
    ]

    def watched():
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            lines = [process.stdout.readline() for _ in range(7)]
            process.kill()
        return lines

    with trio.fail_after(30):
        lines = await trio.to_thread.run_sync(watched)
    assert [line.split(",")[0] for line in lines] == ["n1", "n2", "n3", "n1", "n2", "n3", "n1"]


@pytest.mark.parametrize(("words", "code"), [(("forget", "--all-dead"), 4), (("override", "n1"), 3)])
async def test_failing_command_with_a_result_prints_exactly_one_json_document(shoal, labelled, backend, words, code):
    """The error once followed the answer on stdout, so that no JSON parser could read the output."""

    def refuse(_node_id):
        raise Refused("it came back")

    backend.forget_member = refuse
    result, out, err = await shoal(*words, "-o", "json")
    assert (result, "error" in json.loads(out), err.startswith("shoal: ")) == (code, False, True)
    assert "no node is dead" not in (await shoal(*words))[1]


async def test_repeated_filters_all_hold(shoal, labelled):
    both = await shoal("members", "--filter", "zone=b", "--filter", "gpu_nvidia", "-o", "name")
    assert both == await shoal("members", "--filter", "zone=b, gpu_nvidia", "-o", "name")
    assert both != await shoal("members", "--filter", "gpu_nvidia", "-o", "name")


@pytest.mark.parametrize("command", ["find", "members", "top"])
async def test_sorting_by_a_label_that_no_node_has_warns(shoal, labelled, command):
    async def warnings(key):
        code, out, _ = await shoal(command, "--sort", key, "-o", "json")
        assert code == 0
        return json.loads(out)["warnings"]

    assert await warnings("label:zone") == []
    assert await warnings("label:zoen") == [
        "--sort label:zoen sorts nothing, because no listed node has the label 'zoen'"
    ]
    assert "sorted by one key" in (await warnings("label:zone,cpus"))[0]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--sort=-vram --limit 1", "n3"),
        ("--sort=-name --limit 2", "n3 n2"),
        ("--sort=-name --count 2", "n3 n2"),
        ("--sort=-name --count 1", "n3"),
        ("--sort=name --limit 9", "n1 n2 n3"),
        ("--sort=name --count 9", ""),
    ],
)
async def test_find_sorts_before_it_cuts_the_list(shoal, flags, expected):
    code, out, _ = await shoal("find", *flags.split(), "-o", "name")
    assert (code, out.split()) == (0 if expected else 3, expected.split())


def set_label(backend, key, *values):
    """Gives n1, n2 and n3 these values."""
    for number, value in enumerate(values, 1):
        record = backend.view.named(f"n{number}")
        labels = NodeCapabilities({**record.capabilities.labels, key: value})
        backend.view = backend.view.replace(attrs.evolve(record, capabilities=labels))


@pytest.mark.parametrize("command", ["find", "members", "top"])
async def test_order_with_two_readings_is_refused_with_spellings_that_work(shoal, backend, command):
    async def names(*words):
        code, out, err = await shoal(command, *words, "-o", "json")
        return " ".join(node["name"] for node in json.loads(out)["nodes"]) if code == 0 else (code, out + err)

    set_label(backend, "app", "1.9", "1.10", "2.0")
    code, said = await names("--sort=-label:app")
    assert (code, "write --sort=-number:app, or --sort=-version:app" in said) == (2, True)
    assert await names("--sort=-number:app") == "n3 n1 n2"
    assert await names("--sort=-version:app") == "n3 n2 n1"

    set_label(backend, "link", "1Gbit", "100Mbit", 10)
    code, said = await names("--sort", "label:link")
    assert (code, "add the requirement link not in (int(10))" in said) == (2, True)
    filter_flag = () if command == "find" else ("--filter",)
    assert await names(*filter_flag, "link not in (int(10))", "--sort", "label:link") == "n2 n1"


async def test_limit_is_refused_only_if_the_order_does_not_decide_which_nodes_stay(shoal, backend):
    set_label(backend, "app", "1.9", "1.10", "2.0")
    assert (await shoal("find", "--sort=-label:app", "--limit=1", "-q"))[:2] == (0, "n3\n")
    assert (await shoal("find", "--sort=label:app", "--limit=1", "-q"))[:2] == (2, "")
    code, out, err = await shoal("find", "--sort=label:ap", "--limit=1", "-q")
    assert (code, out, "sorts nothing" in err) == (2, "", True)
    # The value that shows them all to be versions is cut off.
    set_label(backend, "app", "1.9", "1.10", "1.10.1")
    assert (await shoal("find", "--sort=label:app", "--limit=2", "-q"))[:2] == (0, "n1\nn2\n")


@pytest.mark.parametrize("command", ["find", "members"])
async def test_watch_goes_on_when_a_label_makes_its_order_unclear(shoal, backend, monkeypatch, command):
    changes = [("1.9", "1.10", "2.0")]

    def change_or_interrupt(_seconds):
        if not changes:
            raise KeyboardInterrupt
        set_label(backend, "app", *changes.pop())

    monkeypatch.setattr("shoal.agent.cli.listing.time", SimpleNamespace(sleep=change_or_interrupt))
    set_label(backend, "app", "1.8", "1.9", "2.0")
    _, out, err = await shoal(command, "--sort=label:app", "--watch", "-o", "name")
    assert (out.split(), "is unclear" in err) == (["n1", "n2", "n3", "n2", "n1", "n3"], True)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--sort=label:price", "n2 n3"),
        ("--sort=-label:price", "n1 n3"),
        ("--sort=label:price --limit 1", "n2"),
        ("--sort=label:price --count 2", "n2 n3"),
        ("--sort=label:price --count 3", ""),
    ],
)
async def test_anti_affinity_keeps_the_node_of_each_rack_that_sorts_first(shoal, backend, flags, expected):
    set_label(backend, "rack", 7, "7", 8)
    set_label(backend, "price", 3, 1, 2)
    code, out, _ = await shoal("find", "--anti-affinity", "rack", *flags.split(), "-q")
    assert (code, out.split()) == (0 if expected else 3, expected.split())


async def test_find_with_a_count_of_one_lists_one_node(shoal):
    assert len((await shoal("find", "--count", "1", "-o", "name"))[1].split()) == 1
