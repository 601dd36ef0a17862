"""Random jobs run in a plain folder, and in a copy with `--send` and `--fetch`, while either side dies at any step.

Both folders must end up equal, and each attempt must see the same files in both. If the user works meanwhile, or the
node loses power, the folders may differ, but no version of a file may be lost, and no difference may be silent.
"""

import contextlib
import itertools
import os
import random
import shutil
import threading

import pytest
from shoal.agent.errors import TryAgain, Unreachable
from shoal.agent.jobs.queue.batch import JobId
from shoal.agent.jobs.queue.file_records import Predecessor
from shoal.agent.jobs.sending import choosing, job_folder

from tests.unit.agent.jobs.sending.rig import Copy, make_project, snapshot, write

NAMES = ("a", "b", "c", "sub", "sub/a", "sub/b", "sub/deep", "sub/deep/a", "c/a")
STEPS = ("mkdir", "rmdir", "rename", "replace", "unlink", "symlink", "fsync", "utime")


class Killed(BaseException):
    pass


@contextlib.contextmanager
def killed_after(steps):
    """Lets this thread change the disk that many times. After that it changes nothing, not even to clean up."""
    counter, thread = itertools.count(), threading.current_thread()

    def mortal(real):
        def step(*arguments, **named):
            if threading.current_thread() is thread and next(counter) >= steps:
                raise Killed
            return real(*arguments, **named)

        return step

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed):
        for name in STEPS:
            patch.setattr(os, name, mortal(getattr(os, name)))
        yield


def tree(top):
    """Maps each name to what it is. A link counts by where it leads."""
    found = {}
    for folder, folders, files in top.walk():
        folders[:] = [name for name in folders if name != ".shoal-removed"]
        for path in (folder / name for name in (*folders, *files)):
            if path.is_symlink():
                what = "link", os.path.relpath(folder / path.readlink(), top)
            else:
                what = ("folder",) if path.is_dir() else ("file", path.read_text(), path.stat().st_mode & 0o111)
            found[str(path.relative_to(top))] = what
    return found


def texts(top):
    paths = (folder / name for folder, _, files in top.walk() for name in files)
    return {path.read_text() for path in paths if not path.is_symlink()}


def remove(path):
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def act(out, kind, name, other, text):
    """Does one thing that programs do. What fails in a plain folder fails in a copy as well."""
    path = out / name
    if any(each.is_symlink() for each in (*path.parents[:2], *(out / other).parents[:2]) if out in each.parents):
        return
    with contextlib.suppress(OSError):
        if kind in ("replace", "folder", "delete", "link", "absolute link"):
            remove(path)
        if kind in ("write", "replace", "append"):
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a" if kind == "append" else "w") as file:
                file.write(text)
        elif kind == "folder":
            path.mkdir(parents=True)
        elif kind == "rename" and not any(each.is_symlink() for each in (path, *path.rglob("*"))):
            path.rename(out / other)
        elif kind == "chmod" and path.is_file():
            path.chmod(path.stat().st_mode ^ 0o100)
        elif kind.endswith("link"):
            target = out / f"step-{other[-1]}"
            path.symlink_to(target if kind == "absolute link" else os.path.relpath(target, path.parent))


class History:
    KINDS = ("write", "write", "replace", "append", "folder", "delete", "rename", "chmod", "link", "absolute link")

    def __init__(self, project, seed):
        self.draw, self.numbers, self.project = random.Random(seed), itertools.count(), project
        self.plain = project.parent.parent / "plain"
        write(project, {"code": "code", ".gitignore": self.draw.choice(["", "out"])})
        if self.draw.random() < 0.3:
            (project.parent / "disk").mkdir()
            (project / "out").symlink_to("../disk")
        (project / "out").mkdir(exist_ok=True)
        self.home = (project / "out").resolve()
        self.flags = self.draw.choice([".", "code", ". out"]), "out"
        self.run(self.actions(8), self.home)
        self.catch_up()

    def catch_up(self):
        remove(self.plain)
        self.plain.mkdir()
        for name, (kind, *details) in sorted(tree(self.home).items()):
            if kind == "link":
                (self.plain / name).symlink_to(os.path.relpath(self.plain / details[0], (self.plain / name).parent))
            elif kind == "folder":
                (self.plain / name).mkdir()
            else:
                shutil.copy(self.home / name, self.plain / name)

    def actions(self, most, kinds=KINDS):
        choose = self.draw.choice
        count = self.draw.randint(1, most)
        return [(choose(kinds), choose(NAMES), choose(NAMES), f"<{next(self.numbers)}>") for _ in range(count)]

    def run(self, actions, out):
        for action in actions:
            act(out, *action)

    def start(self, *arguments, **named):
        while True:
            copy = Copy(*arguments, **named, names=["the-job"])
            with contextlib.suppress(TryAgain):
                return copy.send(self.draw.choice([-1, -1, self.draw.randrange(8)]))
            job_folder.JobFolder(copy.key).clear((), (), ())

    def fetch(self, copy, meanwhile=lambda: None, **conditions):
        """Fetches after tries in which the node, the link or home dies. Then kills the node as it clears."""
        with killed_after(self.draw.randrange(4)):
            job_folder.JobFolder(copy.key).list_results([b"out"], lists_all_kinds=True)
        for _ in range(self.draw.randrange(4)):
            cut, steps = self.draw.choice([(self.draw.randrange(12), 9999), *[(-1, self.draw.randrange(40))] * 2])
            with killed_after(steps), contextlib.suppress(Unreachable):
                copy.fetch(cut, clears=False, **conditions)
            meanwhile()
        fetch = copy.fetch(clears=False, **conditions)
        with killed_after(self.draw.randrange(1, 12)), contextlib.suppress(OSError):
            job_folder.JobFolder(copy.key).clear((), (), [b"out"])
        after = tree(self.home)
        assert copy.fetch(**conditions).failure  # The report of its end may come once more.
        assert tree(self.home) == after
        copy.records.release_copy(copy.task.job, copy.key)
        return fetch


@pytest.fixture
def history(tmp_path, monkeypatch, seed):
    project = make_project(tmp_path, monkeypatch)
    # Neither the disk's speed nor git's is the subject here.
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(choosing, "ignored_by_git", lambda _: {(project / ".gitignore").read_bytes()})
    return History(project, seed)


# In seeds 166 and 175, one attempt replaces a folder with a file or a link, and another makes it a folder again.
QUICK_SEEDS = (*range(40), 166, 175)
SEEDS = [seed if seed in QUICK_SEEDS else pytest.param(seed, marks=pytest.mark.long) for seed in range(300)]


@pytest.mark.parametrize("seed", SEEDS)
def test_jobs_and_their_retries_and_successors_leave_what_they_would_in_a_shared_folder(history):
    for _ in range(2):
        chain = [snapshot(history.project, *history.flags)[0] for _ in range(history.draw.randint(1, 2))]
        earlier = []
        for spec in chain:
            task = JobId(job=next(history.numbers), task=0)
            for attempt in range(history.draw.randint(1, 3)):
                copy = history.start(spec, task, earlier, is_retry=attempt > 0)
                assert (copy.folder.name, tree(copy.folder / "out")) == ("the-job", tree(history.plain))
                actions = history.actions(6)
                history.run(actions, history.plain)
                history.run(actions, copy.folder / "out")
                fetch = history.fetch(copy)
                assert (fetch.clash, fetch.failure, tree(history.home)) == ("", "", tree(history.plain)), actions
            earlier.append(Predecessor(task, spec.files))


@pytest.mark.parametrize("seed", SEEDS)
def test_no_version_of_a_file_is_lost_while_the_user_works_or_the_node_loses_power(history):
    def edit():
        before = texts(history.home)
        history.run(history.actions(2, ("write", "replace", "append", "folder", "delete")), history.home)
        now = texts(history.home)
        unreceived.difference_update(before - now)  # The user may destroy them.
        unreceived.update(now - before)
        destroyed.update(before - now)

    for _ in range(3):
        unreceived, destroyed = set(), set()
        copy = history.start(snapshot(history.project, *history.flags)[0])
        out, received = copy.folder / "out", tree(copy.folder / "out")
        edit()
        history.run(history.actions(6), out)
        conditions = history.draw.choice([{}, {}, {"has_seen_end": False}, {"may_replace": False}])
        if "has_seen_end" in conditions:
            history.run(history.actions(3, ["delete"]), out)
        left, at_home = tree(out), tree(history.home)
        results = {name: what for name, what in left.items() if received.get(name) != what}
        deleted = {what[1] for name, what in received.items() if what[0] == "file" and left.get(name, "-")[0] != "file"}

        is_edited_later = history.draw.random() < 0.5
        fetch = history.fetch(copy, edit if is_edited_later else lambda: None, **conditions)
        new = {what[1] for what in results.values() if what[0] == "file"}
        assert fetch.failure == ""
        assert unreceived | ((deleted | new) - destroyed) <= texts(history.project.parent)
        if not (is_edited_later or fetch.clash):
            now = tree(history.home)
            assert {name: now[name][:2] for name in results} == {name: what[:2] for name, what in results.items()}
        if "may_replace" in conditions and not is_edited_later:
            assert at_home.items() <= tree(history.home).items()
