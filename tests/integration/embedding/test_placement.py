"""Placement by complete agents in this process: embedded, and through the blocking client."""

import enum
import threading

import pytest
import trio
from shoal.agent.client.client import Client
from shoal.agent.config.config import Config
from shoal.agent.embedding.embed import open_agent
from shoal.agent.errors import BadArgument, BadRequirement, UnknownNode
from shoal.placement import FailureClass, FailureScope, Options, Schedulable, Task, Verdict

from tests.deadlines import PATIENCE

LABELS = {"tool_git": True, "tool_ollama": True, "ram_mb": 16384, "zone": "a"}


@pytest.fixture
def config(tmp_path):
    return Config.of(
        {
            "node": {"name": "one", "state_dir": str(tmp_path / "state"), "leave_on_stop": False},
            "gossip": {"bind": "127.0.0.1:0", "profile": "local"},
            "api": {"socket": str(tmp_path / "one.sock"), "group": "no-such-group-here"},
            "detect": {"enabled": False},
            "labels": LABELS,
        }
    )


@pytest.fixture
def ask(config):
    """Uses the blocking client in a thread, as another program would."""

    async def ask(use):
        def work():
            with Client(config.api.socket) as client:
                return use(client)

        with trio.fail_after(PATIENCE):
            return await trio.to_thread.run_sync(work)

    return ask


async def test_embedded_agent_places_text_descriptions_and_task_objects(config):
    async with open_agent(config) as agent:
        decision = agent.place("run a 7b model with ollama")
        assert (decision.node.name, decision.is_local, decision.tool) == ("one", True, "ollama")
        assert agent.place(Task(required_tools=("docker",))).node is None
        assert agent.place(Task(), Options(count=2)).nodes == ()
        assert agent.place(Task(), seed=0).seed == 0
        assert len({agent.place(Task()).seed for _ in range(5)}) == 5
        assert max(agent.place(Task()).seed for _ in range(5)) < 1 << 53, "the seed is exact in JSON"


async def test_an_embedded_agent_explains_decisions_and_requirements(config):
    async with open_agent(config) as agent:
        told = agent.explain(task={"required_tools": ["docker"]}, node="one")
        assert (told.verdict, told.asked.node.name, told.rank) == (Verdict.INFEASIBLE, "one", None)
        assert agent.explain("zone=a").fits
        assert [miss.text for miss in agent.explain("zone=b").near_misses] == ["only zone=b (has a)"]
        with pytest.raises(BadRequirement):
            agent.explain("zone>>1")
        with pytest.raises(UnknownNode):
            agent.explain("zone=a", node="two")


async def test_placements_work_from_any_thread(config):
    async with open_agent(config) as agent:
        found = []
        work = threading.Thread(target=lambda: found.append(agent.place("x").node.name))
        work.start()
        await trio.to_thread.run_sync(work.join)
        assert found == ["one"]


async def test_failure_recorded_by_the_embedding_program_blocks_placement_across_a_restart(config):
    task = Task(workload_class="go-build")
    async with open_agent(config) as agent:
        scope = FailureScope(node=agent.token[0], workload_class="go-build")
        agent.histories.fail(scope, FailureClass.EXEC_CRASH, 4e9)
        assert agent.place(task).node is None
    async with open_agent(config) as agent:
        assert agent.place(task).node is None, "the run is stored"
        agent.histories.lift(scope)
        assert agent.place(task).ok


async def test_client_placement_and_history_methods_return_the_agents_results(config, ask):
    async with open_agent(config):
        placed = await ask(lambda client: client.place("run a 7b model with ollama", explain="always"))
        assert (placed.node.name, placed.explanation.verdict) == ("one", "fits")
        task = {"workload_class": "go-build", "required_tools": ["git"]}
        placed = await ask(lambda client: client.place(task, options={"count": 2}, policy={"rank": "exact"}))
        assert placed.ok is False
        seen = await ask(lambda client: client.observe("one", task, wall_ms=500, peak_ram_mb=100))
        assert (seen["wall_ms"], seen["peak_ram_mb"], seen["success"]) == (500, 100, True)
        held = await ask(lambda client: client.fail("one", "exec-crash", task, tool="git"))
        assert (held["blocking"], held["tool"]) == (True, "")
        assert not (await ask(lambda client: client.place(task))).ok
        assert len(await ask(lambda client: client.history("one"))) == 3
        assert len(await ask(lambda client: client.override("one"))) == 2
        assert (await ask(lambda client: client.place(task))).ok
        told = await ask(lambda client: client.explain("zone=b", node="one"))
        assert (told.verdict, told.asked.node.name) == ("infeasible", "one")
        assert (await ask(lambda client: client.explain(task=task))).fits
        found = await ask(lambda client: client.find("zone=b", explain=True, options={"fallbacks": ["zone=c"]}))
        assert found.explanation.verdict == "infeasible"


async def test_client_raises_the_matching_exception_for_an_agent_error(config, ask):
    async with open_agent(config):
        for use, error in (
            (lambda client: client.place({"tools": []}), BadArgument),
            (lambda client: client.fail("two", "timeout"), UnknownNode),
            (lambda client: client.call("cordon", {"node": "two"}), UnknownNode),
        ):
            with pytest.raises(error):
                await ask(use)


async def test_cordon_survives_a_restart_and_appears_in_status(config, ask):
    async with open_agent(config) as agent:
        await ask(lambda client: client.cordon())
        assert agent.view.get(agent.token[0]).schedulable is Schedulable.CORDONED
        assert agent.find_suitable_nodes() == ()
    async with open_agent(config) as agent:
        assert agent.place("x").node is None
        assert (await ask(lambda client: client.status()))["schedulable"] == "cordoned"
        await ask(lambda client: client.drain())
        assert agent.view.get(agent.token[0]).schedulable is Schedulable.DRAINING
        await ask(lambda client: client.uncordon())
        assert agent.place("x").ok


async def test_the_task_of_a_decision_is_immutable(config, ask):
    task = {"required_tools": ["git"]}
    async with open_agent(config) as agent:
        for placed in (agent.place(task), await ask(lambda client: client.place(task))):
            assert placed.task["required_tools"] == ("git",)
            with pytest.raises(TypeError):
                placed.task["description"] = "x"


async def test_enum_arguments_are_treated_as_their_values(config, ask):
    word = enum.Enum("Word", {"KEY": "tier", "TERM": "zone=a", "WHEN": "always", "NODE": "one"}, type=str)
    one = enum.IntEnum("Number", "ONE").ONE

    def use(shoal):
        shoal.set_labels({word.KEY: one})
        assert shoal.find(word.TERM, one, labels=[word.KEY], key=word.KEY)[0].labels == {"tier": 1}
        assert shoal.place(word.KEY, {"count": one}, seed=one, explain=word.WHEN).explanation.fits
        assert shoal.explain(word.TERM, node=word.NODE, limit=one).rank == 1

    async with open_agent(config) as agent:
        use(agent)
        await ask(use)
