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
    """Runs a test cluster with one agent for each node in `labels_by_name`, and connects clients to the first agent.

    Yields a namespace with these attributes:

    - `directory` is the folder of the agents' sockets.
    - `client` is a blocking client.
    - `handles` maps the name of each type of client to an instance.
    - `nodes` has the cluster's nodes in each of the three formats that the placement library accepts.
    - `finished(result)` runs `result` if it is a coroutine, and returns the value. With it, a test can call blocking
      and async clients in the same way.
    """
    # Reset the logging configuration, which an earlier test may have changed with `capture_logs`. Otherwise the agents'
    # log lines would get mixed into the JSON output of the commands under test.
    structlog.reset_defaults()
    with contextlib.ExitStack() as stack:
        agents = _start_agents_and_wait_for_gossip(stack, directory, labels_by_name)
        first_agent = agents[0]

        # Connect a blocking and an async client. Each also gets a replica, which keeps a local copy of the node list.
        client = stack.enter_context(Client(first_agent.socket_path, PATIENCE))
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

        cluster_snapshot = first_agent.view
        yield SimpleNamespace(
            directory=directory,
            client=client,
            handles=clients | {"embedded": first_agent},
            nodes={"view": cluster_snapshot, "records": cluster_snapshot.records, "members": client.members()},
            finished=run_if_coroutine,
        )
        for open_client in clients.values():
            run_if_coroutine(open_client.close())


def _start_agents_and_wait_for_gossip(stack, directory, labels_by_name):
    """Starts one agent for each node, and returns the agents once each has the labels and measurements of all nodes.

    The agents stop when the `ExitStack` `stack` is closed.
    """
    agents = []
    for name, labels in labels_by_name.items():
        agents.append(stack.enter_context(agent_thread(directory, name, labels, seeds=agents)))

    # Wait until each agent knows the labels and the measurements of all nodes. In the requirement, "lab" is a label
    # that every test node has, and `has(node.age)` becomes true once a node's measurements have arrived.
    for agent in agents:
        agent.wait(len(labels_by_name), PATIENCE, requirement="lab, has(node.age)")
    return agents
