"""Each list option, omitted, empty and filled, gives the answer that the last release gave (see `list_options.py`)."""

import json
import shutil
import subprocess

import scene
from releases import RELEASES, TODAY, python

from tests.system.conftest import PATIENCE, environment

# The questions whose answers this release corrects. docs/upgrading.md must name each correction.
CORRECTED = ()


def answers(client, agent):
    command = [*python(client), scene.HERE / "list_options.py", agent.socket]
    return json.loads(subprocess.check_output(command, env=environment(), timeout=3 * PATIENCE))


def without_arrays(found):
    return {name: forms | {"array": None} for name, forms in found.items() if name not in CORRECTED}


def test_list_options_give_the_same_results_as_in_the_last_release(agents, directory):
    """The clusters are new, because other tests leave labels and failures in those of `agent_of`."""
    last, found = RELEASES[-1], {}
    for release, clients in ((last, [last]), (TODAY, [last, TODAY])):
        pair = scene.start_pair(agents, directory, release)
        found |= {(client, release): answers(client, pair[0]) for client in clients}
        for agent in pair:
            agent.kill()
            shutil.rmtree(agent.state)
    assert without_arrays(found[TODAY, TODAY]) == without_arrays(found[last, last])
    assert without_arrays(found[last, TODAY]) == without_arrays(found[last, last])
    assert [name for name, forms in found[TODAY, TODAY].items() if forms["array"] != forms["filled"]] == []
    assert found[TODAY, TODAY]["place prefer"]["filled"] == ["plain"]
