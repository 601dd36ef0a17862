"""Runs the agents of a test cluster in threads, and connects every type of client to the first agent."""

import asyncio
import contextlib
import inspect
from collections import defaultdict
from types import SimpleNamespace

import structlog
from shoal.agent import AgentThread, Client, Config, aio

from tests.deadlines import PATIENCE
from tests.integration.conditions.judge import SETTINGS


def agent_thread(directory, name, labels, seeds=()):
    """Returns an unstarted `AgentThread` with this node name and these labels, and with its socket in `directory`.

    `seeds` are running agents through which the new agent joins the cluster.
    """
    tables = defaultdict(dict, labels=labels, detect={"enabled": False}, node={"name": name, "leave_on_stop": False})
    tables["gossip"] = {"bind": "127.0.0.1:0", "seeds": [agent.show().addr for agent in seeds]}
    tables["api"] = {"socket": str(directory / f"{name}.sock"), "group": "no-such-group"}
    for table, values in SETTINGS.get(name, {}).items():
        tables[table] |= values
    return AgentThread(Config.of(dict(tables)))


@contextlib.contextmanager
def running_cluster(directory, labels_by_name):
    """Runs one agent for each node in `labels_by_name`, and yields a namespace with clients of the first agent.

    - `directory` is the folder of the agents' sockets.
    - `client` is a blocking client.
    - `handles` maps the name of each type of client to an instance.
    - `nodes` has the cluster's nodes in each of the three formats that the placement library accepts.
    - `finished(result)` runs `result` if it is a coroutine, and returns the value.
    """
    # Reset the logging configuration. After another test has used `capture_logs`, the agents would otherwise log into
    # the JSON output of the commands under test.
    structlog.reset_defaults()
    with contextlib.ExitStack() as stack:
        agents = []
        for name, labels in labels_by_name.items():
            agents.append(stack.enter_context(agent_thread(directory, name, labels, seeds=agents)))

        # Wait until every agent has the labels and the measurements of all nodes. Every test node has the label "lab",
        # and `node.age` is the age of a node's measurements.
        for agent in agents:
            agent.wait(len(labels_by_name), PATIENCE, requirement="lab, has(node.age)")

        client = stack.enter_context(Client(agents[0].socket_path, PATIENCE))
        asyncio_runner = stack.enter_context(asyncio.Runner())
        async_client = aio.Client(client.socket_path, PATIENCE)
        clients = {
            "client": client,
            "replica": client.replica(),
            "aio": async_client,
            "aio replica": async_client.replica(),
        }

        def run_if_coroutine(result):
            return asyncio_runner.run(result) if inspect.iscoroutine(result) else result

        view = agents[0].view
        yield SimpleNamespace(
            directory=directory,
            client=client,
            handles=clients | {"embedded": agents[0]},
            nodes={"view": view, "records": view.records, "members": client.members()},
            finished=run_if_coroutine,
        )
        for open_client in clients.values():
            run_if_coroutine(open_client.close())
