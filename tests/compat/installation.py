"""An installation of shoal that is upgraded in place, and the queue of its user."""

import shutil
import subprocess
import sys

from releases import PACKAGES, ROOT, TODAY, assert_loads, unpacked
from shoal.agent.jobs.queue.client_messages import ListJobs, QueueCall
from shoal.agent.jobs.queue.files import connect_to_queue
from shoal.agent.jobs.system import events

from tests.system.conftest import PATIENCE, environment

SSH = '#!/bin/sh\nwhile [ $# -gt 1 ]; do shift; done; exec sh -c "$1"\n'


class Installation:
    """A folder on the module path whose shoal can be replaced under running processes, as a package manager does."""

    def __init__(self, directory):
        self._directory, self._site = directory, directory / "site"
        (self._site / "shoal").mkdir(parents=True)
        (directory / "ssh").write_text(SSH)
        (directory / "ssh").chmod(0o755)
        self.variables = environment(SHOAL_SSH=str(directory / "ssh"), XDG_STATE_HOME=str(directory / "home"))
        self.variables.pop("SSH_AUTH_SOCK", None)
        self.python = ("env", f"PYTHONPATH={self._site}", sys.executable)
        self.command = (*self.python, "-m", "shoal.agent.cli")

    def install(self, release):
        source = ROOT if release == TODAY else unpacked(release) / "shoal"
        for package in PACKAGES:
            (self._site / "new").symlink_to(source / package)
            (self._site / "new").replace(self._site / "shoal" / package)
        for name in ("__init__.py", "__main__.py"):
            shutil.copy(source / "agent" / "top_level" / name, self._site / "shoal")
        assert_loads(self.python, release)

    def shoal(self, agent, *words, fails=False, **variables):
        done = subprocess.run(
            [*self.command, "--socket", agent.socket, *words],
            env=self.variables | variables,
            cwd=self._directory,
            capture_output=True,
            text=True,
            timeout=3 * PATIENCE,
            check=False,
        )
        assert bool(done.returncode) is fails, done.stdout + done.stderr
        return done.stderr if fails else done.stdout

    def _store(self, agent):
        return str(self._directory / "home" / "shoal" / "jobs" / agent.node_id)

    def queue_release(self, agent):
        """Asks the queue without a client, which would replace it."""
        with connect_to_queue(self._store(agent)) as connection:
            events.send_message(connection.fileno(), QueueCall(request=ListJobs(limit=1).to_map()))
            return next(events.read_messages(connection.fileno())).release
