"""`--send` and `--fetch` in one process: home and the node have their own state, and a link that can be cut."""

import itertools
import os
import queue
import threading
from pathlib import Path

from shoal.agent.jobs.model.spec import CopyLaunch, JobSpec
from shoal.agent.jobs.model.transfer_messages import ClearFolder, FileBlock
from shoal.agent.jobs.queue.batch import JobId
from shoal.agent.jobs.queue.file_records import FileRecords
from shoal.agent.jobs.sending import block_store, job_folder, node_side
from shoal.agent.jobs.sending.channel import Channels
from shoal.agent.jobs.sending.home_side import Fetch, send_files
from shoal.agent.jobs.sending.snapshot import with_snapshot

from tests.prerequisites import program


def make_project(tmp_path, monkeypatch):
    """Returns an empty project in a new home."""
    program("git")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))

    def store_of_node():
        store = block_store.BlockStore()
        store.directory = str(tmp_path / "node")
        return store

    monkeypatch.setattr(node_side, "BlockStore", store_of_node)
    (tmp_path / "home/project").mkdir(parents=True)
    return tmp_path / "home/project"


class Link:
    """A connection between home and a new file server. It breaks after `limit` messages."""

    def __init__(self, limit=-1):
        self.messages, self._limit, self._queue = [], limit, queue.SimpleQueue()
        self.server = node_side.FileServer(lambda message: self._queue.put((self.channels.deliver, message)))
        self.channels = Channels(lambda message: self._queue.put((self.server.handle, message)))
        self._thread = threading.Thread(target=self._carry)
        self._thread.start()

    def _carry(self):
        while len(self.messages) != self._limit and (item := self._queue.get()):
            self.messages.append(item[1])
            item[0](item[1])
        self.channels.close("cut")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._queue.put(None)
        self._thread.join()
        self.server.close()

    @property
    def block_bytes(self):
        return sum(len(message.data) for message in self.messages if isinstance(message, FileBlock))


class Copy:
    """One attempt of a task, by default of a new job, with its folder on the node."""

    numbers = itertools.count(1000)

    def __init__(self, spec, task=None, earlier=(), *, is_retry=False, names=()):
        self.files, self.key, self.records = spec.files, f"k{next(self.numbers)}", FileRecords("queue")
        self.task, self._earlier, self._is_retry = task or JobId(job=next(self.numbers), task=0), earlier, is_retry
        launch = CopyLaunch(arguments=spec.arguments, directory=b"", assigned={}, claim={}, handover="", socket="")
        folder = job_folder.JobFolder(self.key)
        self.launch, self.variables = folder.create(spec.files, launch, spec.variables, names)
        self.folder = Path(os.fsdecode(self.launch.directory))

    def send(self, limit=-1):
        request = self.records.choose_layers(self.task, self.key, self.files, self._earlier, is_retry=self._is_retry)
        with Link(limit) as self.link:
            send_files(self.link.channels, request, self.records.store_of_copy(self.task.job, self.key), "beta")
        return self

    def fetch(self, limit=-1, *, may_replace=True, has_seen_end=True, clears=True):
        fetch = Fetch("beta", "?", has_seen_end=has_seen_end)
        self.saver = self.records.create_saver(self.task, self.key, self.files, "7")
        self.saver.may_replace = may_replace
        with Link(limit) as link:
            fetch.run(link.channels, self.key, self.files, self.saver)
            self.records.record_results(self.task, self.saver)
            if clears:
                link.channels.add().send(ClearFolder(key=self.key))
        return fetch


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text if isinstance(text, bytes) else text.encode())


def read(folder):
    files = (path for path in folder.rglob("*") if path.is_file() and not path.is_symlink())
    return {str(path.relative_to(folder)): path.read_bytes().decode("latin-1") for path in files}


def snapshot(project, send=".", fetch="", command=("true",), tasks=(), script="", **more):
    fields = {"arguments": [*map(os.fsencode, command)], "directory": bytes(project), "variables": {}, "request": {}}
    return with_snapshot(
        JobSpec(**fields | more), send.split(), fetch.split(), tasks, script=script.encode(), is_durable=False
    )


def sent(project, *arguments, **named):
    return Copy(snapshot(project, *arguments, **named)[0]).send()
