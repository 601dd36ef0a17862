"""A user who runs jobs on one agent, with a job queue of the test's own."""

import json
import subprocess
import sys


class JobUser:
    """Runs shoal commands with `variables` in `directory`. As a context manager, it ends all jobs at its exit."""

    def __init__(self, agent, directory, variables):
        self.agent, self.directory = agent, directory
        self._variables = variables | {"SHOAL_API_SOCKET": str(agent.socket), "XDG_STATE_HOME": f"{directory}/state"}
        self._started, self._jobs = [], []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self._started:
            with process:
                process.kill()
        for job in self._jobs:
            self.run("cancel", job)
            self.run("wait", "--job", job)

    def start(self, *words, **variables):
        """Starts a shoal command with pipes for its three streams."""
        line = [sys.executable, "-m", "shoal.agent.cli", *map(str, words)]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = subprocess.Popen(line, **pipes, text=True, cwd=self.directory, env=self._variables | variables)
        self._started.append(process)
        return process

    def run(self, *words, **variables):
        process = self.start(*words, **variables)
        out, err = process.communicate(timeout=150)
        return subprocess.CompletedProcess(words, process.returncode, out, err)

    def submit(self, *words, **variables):
        done = self.run("submit", *words, **variables)
        assert done.returncode == 0, done.stderr
        self._jobs.append(done.stdout.strip())
        return self._jobs[-1]

    def tasks(self, job):
        return json.loads(self.run("jobs", job, "-o", "json").stdout)["jobs"]

    def log(self, job):
        return self.run("logs", job).stdout
