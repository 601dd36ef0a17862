"""On-demand workers beside earlier releases."""

import contextlib
import getpass
import secrets
import socket
import subprocess
from urllib.parse import urlsplit

import pytest
import scene
from releases import RELEASES, TODAY, marks_of, python
from shoal.agent.cli.commands.doctor_proxies import check_for_outdated_proxies
from shoal.agent.cli.installing.installed_command import CommandStack, InstalledCommand
from shoal.agent.cli.installing.unit import UserUnit
from shoal.agent.jobs import INSTALLED_FLAG

from tests.system.conftest import environment

WITH_OLDER_PROXY = [
    pytest.param(each, marks=marks_of(each)) for each in RELEASES if scene.has_proxy(each) and not scene.has_grace(each)
]


@pytest.mark.long
def test_on_demand_workers_are_refused_on_nodes_too_old_to_evict_them(agents, directory):
    new, old = scene.start(agents, directory, new=(TODAY, scene.PLAIN), old=("3e5c7697", scene.GPU_BOX))
    too_old = "has the older release 0.7.0; upgrade it to 0.8.0 for --idle"
    # A job queue of release 0.7 asks like this, without the feature.
    assert too_old in str(new.call("reserve", {"claim_id": "a", "gpus": 1, "worker": "chat", "idle_limit_s": 60}))
    (outcome,) = scene.run(TODAY, old, ["supervise chat --idle 1h -- true"], "table")
    assert (outcome["code"], too_old in outcome["err"]) == (5, True)


@pytest.mark.parametrize("release", WITH_OLDER_PROXY)
def test_doctor_reports_outdated_proxies_started_by_hand_or_by_systemd(agents, directory, eventually, release):
    def start(release, *words):
        line = [*python(release), "-m", "shoal.agent.cli", *words]
        process = stack.enter_context(subprocess.Popen(line, env=environment(), stdout=subprocess.PIPE, text=True))
        stack.callback(process.terminate)
        url = urlsplit(process.stdout.readline().split()[-1])
        assert "no worker" in process.stdout.readline()  # it has its first view
        return process, (url.hostname, url.port)

    def start_unit(release, unit):
        folder = directory / f"shoal-proxy-{name}-{unit}"
        UserUnit(folder).store_commands(
            CommandStack().with_command_pushed(InstalledCommand(token="t", words=words, directory="/", variables={}))
        )
        return start(release, INSTALLED_FLAG, str(folder))

    def findings(*on_demand):
        found = check_for_outdated_proxies({(each, user) for each in on_demand})
        return sorted(f"{what} | {todo}" for _, what, todo in found if name in what)

    name, user = f"chat-{secrets.token_hex(4)}", getpass.getuser()  # other tests have older proxies too
    words = ["--socket", str(agents("desk").start().ready().socket), "proxy", "web", name, "--listen", "0"]
    with contextlib.ExitStack() as stack:
        start(TODAY, *words)
        start_unit(TODAY, "new")
        (by_hand, _), (unit, address) = start(release, *words), start_unit(release, "old")
        eventually(lambda: len(findings(name)) == 2)
        of_unit, of_hand = findings(name)
        assert f"`systemctl --user restart shoal-proxy-{name}-old` as {user}" in of_unit
        assert f"the proxy of {user} in process {by_hand.pid} runs a release that cannot wake {name} |" in of_hand
        assert (findings(), findings("other")) == ([], [of_unit])

        # After a restart, the unit's earlier proxy only finishes its requests.
        stack.enter_context(socket.create_connection(address)).sendall(b"GET /web/ HTTP/1.1\r\nHost: localhost\r\n\r\n")
        unit.terminate()
        unit.wait()
        assert findings(name) == [of_hand]
