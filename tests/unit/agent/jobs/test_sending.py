"""`--send` and `--fetch` in one process: home and the node have their own state, and a link that can be cut."""

import errno
import itertools
import os
import queue
import random
import subprocess
import threading
import time
from pathlib import Path

import pytest
from shoal.agent.errors import Refused, ShoalError, TryAgain, Unreachable, UsageError
from shoal.agent.jobs.attached.copy_files import CopyFiles
from shoal.agent.jobs.detached.runner_messages import ReadLog, read_log_part
from shoal.agent.jobs.model.keeper_messages import CopyEnded, CopyReady, exit_report_for_error
from shoal.agent.jobs.model.spec import CopyLaunch, JobSpec, JobTerms
from shoal.agent.jobs.model.transfer_messages import ClearFolder, FileBlock, TransferFailed
from shoal.agent.jobs.queue.batch import BatchJob, JobId
from shoal.agent.jobs.queue.file_records import FileRecords
from shoal.agent.jobs.queue.transfers import _with_outcome
from shoal.agent.jobs.sending import block_store, blocks, choosing, job_folder, node_side
from shoal.agent.jobs.sending.channel import Channels
from shoal.agent.jobs.sending.home_side import Fetch, failures_of, files_received, send_files
from shoal.agent.jobs.sending.results import ResultSaver
from shoal.agent.jobs.sending.snapshot import with_snapshot
from shoal.agent.protocol.frames import pack_fields

from tests.prerequisites import program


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
    """One copy of a job, with its folder on the node."""

    keys = itertools.count()

    def __init__(self, spec, layers=None):
        self.files, self.key, self.layers = spec.files, f"k{next(self.keys)}", layers or [spec.files.manifest]
        launch = CopyLaunch(arguments=spec.arguments, directory=b"", assigned={}, claim={}, handover="", socket="")
        self.launch, self.variables = job_folder.JobFolder(self.key).create(spec.files, launch, spec.variables)
        self.folder = Path(os.fsdecode(self.launch.directory))

    def send(self, limit=-1):
        with Link(limit) as self.link:
            send_files(self.link.channels, self.key, self.layers, "beta")
        return self

    def fetch(self, limit=-1, *, may_replace=True):
        fetch = Fetch("beta", "?")
        saver = ResultSaver(self.files.root, self.files.fetch, files_received(self.layers), self.key, "7")
        saver.may_replace = may_replace
        with Link(limit) as link:
            fetch.run(link.channels, self.key, self.files, saver)
            link.channels.add().send(ClearFolder(key=self.key))
        return fetch


@pytest.fixture
def project(tmp_path, monkeypatch):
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


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text if isinstance(text, bytes) else text.encode())


def read(folder):
    files = (path for path in folder.rglob("*") if path.is_file() and not path.is_symlink())
    return {str(path.relative_to(folder)): path.read_bytes().decode("latin-1") for path in files}


def snapshot(project, send=".", fetch="", command=("true",), tasks=(), **more):
    fields = {"arguments": [*map(os.fsencode, command)], "directory": bytes(project), "variables": {}, "request": {}}
    return with_snapshot(JobSpec(**fields | more), send.split(), fetch.split(), tasks, is_durable=False)


def sent(project, *arguments, **named):
    return Copy(snapshot(project, *arguments, **named)[0]).send()


@pytest.mark.parametrize("is_repository", [False, True])
def test_secrets_and_ignored_files_stay_at_home_unless_named(project, is_repository):
    private = [
        ".env",
        "sub/.env.local",
        ".ssh/id",
        ".aws/key",
        ".netrc",
        "venv/pyvenv.cfg",
        "data/big",
        "logs/a.log",
    ]
    write(project, dict.fromkeys([*private, "a b\n.py", "__pycache__/a.pyc"], "x"))
    write(project, {".gitignore": "\ufeffdata/\r\n*.log\r\n"})
    if is_repository:
        subprocess.run(["git", "init", "-q"], cwd=project, check=True)
    spec, (note,) = snapshot(project)
    folder = Copy(spec).send().folder
    assert (read(folder).keys(), (folder / "logs").is_dir()) == ({".gitignore", "a b\n.py"}, True)
    assert all(name in note for name in (".env", ".ssh", "data", "venv", "logs/a.log", "sub/.env.local"))
    assert read(sent(project, "data .env logs/a.log").folder).keys() == {"data/big", ".env", "logs/a.log"}


def test_keys_and_tokens_stay_at_home(project):
    write(project, dict.fromkeys(("id_rsa", "prod.env", ".git-credentials", ".pypirc", "id_rsa.pub", "env.py"), ""))
    assert read(sent(project).folder).keys() == {"id_rsa.pub", "env.py"}


def test_a_shell_command_that_begins_with_a_path_keeps_its_rest(project):
    write(project, {"run": "", ".venv/pyvenv.cfg": ""})
    copy = sent(project, command=[f"{project}/run http://a/./b", f"{project}/.venv/bin/python run"])
    assert [*map(os.fsdecode, copy.launch.arguments)] == [
        f"{copy.folder}/run http://a/./b",
        f"{project}/.venv/bin/python run",
    ]


def test_a_tracked_file_is_sent_although_a_pattern_ignores_it(project):
    write(project, {".gitignore": "*.csv", "kept.csv": "1", "other.csv": "2"})
    subprocess.run("git init -q && git add -f kept.csv", shell=True, cwd=project, check=True)
    assert read(sent(project).folder).keys() == {".gitignore", "kept.csv"}


def test_links_stay_links_and_are_followed_only_if_named(project):
    write(project.parent, {"project/src/a": "own", "outside/b": "other"})
    targets = {"inner": "src/a", "absolute": project / "src/a", "outer": "../outside"}
    for name, target in targets.items():
        (project / name).symlink_to(target)
    folder = sent(project).folder
    expected = ["src/a", "src/a", str(project.parent / "outside")]
    assert [str((folder / name).readlink()) for name in targets] == expected
    assert read(sent(project, ". outer").folder) == {"src/a": "own", "outer/b": "other"}


def test_modes_and_times_are_kept_both_ways(project):
    def mode_and_time(path):
        return path.stat().st_mode & 0o777, path.stat().st_mtime_ns

    write(project, {"run": "x"})
    (project / "run").chmod(0o750)
    os.utime(project / "run", (5, 5))
    copy = sent(project, fetch="key")
    write(copy.folder, {"key": "y"})
    (copy.folder / "key").chmod(0o400)
    made = mode_and_time(copy.folder / "key")
    assert mode_and_time(copy.folder / "run") == (0o750, 5 * 10**9)
    copy.fetch()
    assert mode_and_time(project / "key") == made


def test_only_new_contents_travel_and_a_torn_block_travels_again(project, tmp_path):
    draw = random.Random(1)
    sizes = [0, 1, 128 << 10, 1 << 20, (1 << 20) + 1, *(draw.randrange(9000) for _ in range(600))]
    write(project, {f"d/{number}": draw.randbytes(size) for number, size in enumerate(sizes)})
    assert sent(project).link.block_bytes > sum(sizes)
    assert sent(project).link.block_bytes == 0
    write(project, {"d/77": "edited"})
    assert 0 < sent(project).link.block_bytes < sum(sizes) / 5
    for path in (*(tmp_path / "node").iterdir(), *(tmp_path / "state/shoal/files").iterdir()):
        path.write_bytes(b"")
    assert read(sent(project).folder) == read(project)


@pytest.mark.parametrize(
    ("send", "fetch", "words"),
    [
        ("..", "", "outside the working directory"),
        (".", "/etc/passwd", "outside the working directory"),
        ("", "out", "--fetch needs --send"),
        ("absent", "", "absent: No such file"),
        (".", "link/result", "leads through a link"),
        (".", "*.csv", "patterns are not expanded"),
        ("pipe", "", "neither a file nor a folder"),
    ],
)
def test_wrong_paths_are_refused(project, send, fetch, words):
    (project / "link").symlink_to(project.parent)
    os.mkfifo(project / "pipe")
    with pytest.raises(UsageError, match=words):
        snapshot(project, send, fetch)


def test_input_past_a_limit_is_refused_before_it_is_read(project, monkeypatch):
    write(project, {"a": "", "b": "", "data/large": ""})
    with pytest.raises(UsageError, match="whole home"):
        snapshot(project.parent)
    os.truncate(project / "data/large", 1 << 40)
    with pytest.raises(UsageError, match=r"over 256MiB; the largest are data \("):
        snapshot(project)
    monkeypatch.setattr(choosing, "MAX_FILES", 2)
    with pytest.raises(UsageError, match="more than 2 files"):
        snapshot(project, "a b data")


def test_a_named_path_has_no_size_limit(project, monkeypatch):
    monkeypatch.setattr(choosing, "MAX_UNNAMED_BYTES", 5)
    write(project, {"data/large": "0123456789"})
    assert read(sent(project, ". data").folder) == read(project)


def test_a_file_that_changes_while_it_is_read_is_named(project, monkeypatch):
    def read_and_append(descriptor, size, read=os.read):
        with (project / "log").open("a") as file:
            file.write("more")
        return read(descriptor, size)

    write(project, {"log": "start"})
    monkeypatch.setattr(blocks.os, "read", read_and_append)
    with pytest.raises(UsageError, match="cannot send log: it changed while it was read"):
        snapshot(project, "log")


def test_absolute_paths_lead_to_the_copy_unless_they_stay_at_home(project):
    site = ".venv/lib/python3.14/site-packages"
    write(project, {"src/a.py": "", "flat/b.py": "", "data/set": "", ".gitignore": "data", ".venv/pyvenv.cfg": ""})
    write(project, {f"{site}/a.pth": f"{project}/src\n/elsewhere\nimport x\n", ".venv/bin/python": ""})
    write(project, {f"{site}/__editable___b_finder.py": f"MAPPING: dict[str, str] = {{'flat': '{project}/flat'}}\n"})
    command = [".venv/bin/python", f"{project}/src/a.py", f"--out={project}/new/", f"{project}/data", f"{project}2"]
    terms = JobTerms(venv=bytes(project / ".venv"), needs_venv=True)
    copy = sent(project, command=command, terms=terms, variables={b"PATH": f"{project}/.venv/bin:/bin".encode()})
    moved = [f"{project}/.venv/bin/python", f"{copy.folder}/src/a.py", f"--out={copy.folder}/new/", *command[3:]]
    assert [*map(os.fsdecode, copy.launch.arguments)] == moved
    assert copy.variables[b"PYTHONPATH"].decode() == f"{copy.folder}/src:{copy.folder}"
    assert copy.variables[b"PATH"].decode() == f"{project}/.venv/bin:/bin"


def test_a_result_replaces_only_the_unchanged_file_that_was_sent(project):
    write(
        project, {".gitignore": "ignored", **{f"out/{name}": "old" for name in ("sent", "edited", "ignored", "gone")}}
    )
    copy = sent(project, fetch="out")
    write(project, {"out/edited": "mine", "out/equal": "job", "out/edited.shoal-7": "taken"})
    write(copy.folder, {f"out/{name}": "job" for name in ("sent", "edited", "ignored", "equal", "new/deep")})
    (copy.folder / "out/gone").unlink()
    fetch = copy.fetch()
    from_job = dict.fromkeys(("sent", "edited.shoal-7-2", "ignored.shoal-7", "equal", "new/deep"), "job")
    own = {"edited": "mine", "edited.shoal-7": "taken", "ignored": "old", "gone": "old"}
    assert read(project / "out") == from_job | own
    assert (fetch.clashes.keys(), fetch.failure, copy.folder.exists()) == ({b"out/edited", b"out/ignored"}, "", False)


def test_a_repository_that_the_job_has_made_is_not_merged_into_the_users(project):
    write(project, {"a": ""})
    copy = sent(project, "a checkpoint", ". checkpoint .env")
    write(copy.folder, dict.fromkeys((".git/refs/heads/main", "sub/.ssh/config", ".env", "result"), "job"))
    assert (copy.fetch().saved.keys(), read(copy.folder).keys()) == (
        {b".env", b"result"},
        {".git/refs/heads/main", "sub/.ssh/config"},
    )


def test_a_named_venv_is_used_and_a_script_that_stays_at_home_is_checked(project):
    write(project, {".venv/pyvenv.cfg": "", "a.py": ""})
    command, terms = [".venv/bin/python", f"{project}/a.py"], JobTerms(venv=bytes(project / ".venv"), needs_venv=True)
    spec, _ = snapshot(project, ".venv", command=command, terms=terms)
    assert (spec.arguments[0], spec.terms.venv, spec.terms.started_script) == (
        b".venv/bin/python",
        b"",
        command[1].encode(),
    )
    assert snapshot(project, command=command)[0].terms.started_script is None


def test_a_superseded_attempt_takes_no_name(project):
    write(project, {"out/a": "old"})
    copy = sent(project, fetch="out")
    write(copy.folder, {"out/a": "late", "out/b": "late"})
    copy.fetch(may_replace=False)
    assert read(project / "out") == {"a": "old", "a.shoal-7": "late", "b.shoal-7": "late"}


def test_other_output_stays_on_the_node_and_is_named(project):
    write(project, {"a.py": "", "changed": "1"})
    copy = sent(project, fetch="deep/er/result absent")
    made = ("deep/er/result", "model.bin", "changed", ".venv/pyvenv.cfg", ".venv/lib/x", "__pycache__/a.pyc")
    write(copy.folder, dict.fromkeys(made, "2"))
    fetch = copy.fetch()
    assert read(copy.folder) == {"model.bin": "2", "changed": "2"}
    assert fetch.warnings == [f"not fetched, and kept in beta:{copy.folder}: changed, model.bin"]
    assert failures_of([fetch], expects_all_paths=True) == ["the job did not write absent, or made it a link"]
    assert failures_of([fetch, Fetch("gamma", "?")], expects_all_paths=True) == []


@pytest.mark.parametrize(
    "name", ["../evil", "/evil", "out/../../evil", "other", "out/link/evil", "out/a\0", ".", "out/.git/HEAD"]
)
def test_nothing_lands_outside_the_fetched_paths_whatever_the_node_sends(project, monkeypatch, name):
    def list_results(self, wanted, real=job_folder.JobFolder.list_results):
        return (listing := real(self, wanted)).replace(files=[(os.fsencode(name), *listing.files[0][1:])])

    write(project, {"out/first": ""})
    copy = sent(project, fetch="out")
    (project / "out/link").symlink_to(project.parent)
    write(copy.folder, {"out/result": "evil"})
    monkeypatch.setattr(job_folder.JobFolder, "list_results", list_results)
    monkeypatch.setattr(node_side, "read_blocks", lambda *_: iter([b"evil"]))
    assert "outside the paths of --fetch" in copy.fetch().failure
    assert read(project.parent) == {"project/out/first": ""}


def test_a_failed_write_keeps_that_result_on_the_node_and_saves_the_others(project, monkeypatch):
    def write_all(descriptor, part, real=blocks.write_all):
        if part[:1] == b"b":
            raise OSError(errno.ENOSPC, "No space left on device")
        real(descriptor, part)

    copy = sent(project, fetch="out/")
    write(copy.folder, {"out/a": "a", "out/b": "b" * 3_000_000, "out/c": "c"})
    monkeypatch.setattr(blocks, "write_all", write_all)
    assert copy.fetch().failure == f"cannot fetch out/b: No space left on device; look in beta:{copy.folder}"
    assert (read(project).keys(), read(copy.folder).keys()) == ({"out/a", "out/c"}, {"out/b"})


def test_a_cut_after_any_message_loses_nothing_and_leaves_no_half_file(project):
    draw = random.Random(2)
    write(project, {"large": draw.randbytes(2_200_000), "out/a": "old"})
    results = {"out/a": draw.randbytes(2_200_000).decode("latin-1"), "out/b": "new"}
    spec, before = snapshot(project, fetch="out")[0], read(project)
    for limit in itertools.count():
        copy = Copy(spec)
        try:
            copy.send(limit)
            break
        except TryAgain:
            job_folder.JobFolder(copy.key).clear((), ())
            assert not copy.folder.exists()
    assert (limit > 3, read(copy.folder)) == (True, before)

    write(copy.folder, {name: text.encode("latin-1") for name, text in results.items()})
    for limit in itertools.count():
        try:
            fetch = copy.fetch(limit)
            break
        except Unreachable:
            assert all(text in (before.get(name), results.get(name)) for name, text in read(project).items())
    assert (limit > 8, read(project), fetch.clashes, fetch.failure) == (True, before | results, {}, "")


def test_a_sent_file_that_a_power_cut_has_emptied_is_no_result(project):
    write(project, {"out/model": "good"})
    copy = sent(project, fetch="out")
    status = (copy.folder / "out/model").stat()
    os.truncate(copy.folder / "out/model", 0)
    os.utime(copy.folder / "out/model", ns=(status.st_mtime_ns, status.st_mtime_ns))
    os.utime(f"{copy.folder}.sent")
    assert (copy.fetch().saved, read(project)) == ({}, {"out/model": "good"})


def test_tasks_get_what_earlier_jobs_and_their_own_attempts_fetched(project):
    def attempt(task, results, earlier=()):
        layers = records.choose_layers(task, "key", spec.files, earlier)
        copy = Copy(spec, layers).send()
        seen = read(copy.folder / "out")
        write(copy.folder / "out", results)
        records.record_results(task, "key", copy.fetch().saved)
        return seen

    write(project, {".gitignore": "out", "out/model": "old"})
    records, spec = FileRecords("queue"), snapshot(project, fetch="out")[0]
    assert attempt(JobId(job=1, task=0), {"model": "1"}) == {}
    assert attempt(JobId(job=1, task=0), {"model": "2"}) == {"model": "1"}
    assert attempt(JobId(job=2, task=0), {"model": "3"}, [JobId(job=1)]) == {"model": "2"}
    assert attempt(JobId(job=2, task=1), {"model": "4"}, [JobId(job=1)]) == {"model": "2"}
    assert sorted(read(project / "out").values()) == ["3", "4", "old"]


def test_contents_expire_after_a_week_unless_a_listed_job_refers_to_them(project):
    write(project, {"a": "pinned", "b": "unused"})
    pinned, unused = (snapshot(project, name)[0] for name in "ab")
    store, records = block_store.BlockStore(), FileRecords("queue")
    records.pin_snapshot(1, pinned.files)
    for path in Path(store.directory).iterdir():
        os.utime(path, (0, time.time() - 8 * 86400))
    snapshot(project, ".")
    assert read(Copy(pinned).send().folder) == {"a": "pinned"}
    with pytest.raises(Refused, match="is incomplete"):
        Copy(unused).send()
    records.remove_all_but({2})
    store.remove_unused()
    with pytest.raises(Refused):
        Copy(pinned).send()


def test_the_end_of_the_nodes_file_process_interrupts_a_transfer():
    channels = Channels(lambda _: None)
    channel = channels.add()
    channels.deliver(TransferFailed(problem="gone"))
    with pytest.raises(ShoalError, match="gone") as raised:
        channel.receive(FileBlock)
    assert isinstance(raised.value, Unreachable)


def test_no_process_of_an_older_release_runs_a_job_with_files(project):
    spec, posted = snapshot(project)[0], []
    CopyFiles(spec.files, "key", "beta", pytest.fail, posted.append).handle(CopyReady())
    assert [(end.skip, end.error_message) for end in posted] == [
        (True, "the shoal that ssh starts on beta is too old for --send")
    ]


def test_reports_can_name_a_file_that_is_not_utf8():
    name, failed = os.fsdecode(b"caf\xe9"), []
    with pytest.raises(TryAgain), Channels(failed.append).use():
        raise TryAgain(name)
    ends = _with_outcome(CopyEnded(code=0), [name], [name]), exit_report_for_error(Refused(name, hint=name))
    for message in (*failed, *ends, read_log_part(ReadLog(path=b"/missing/caf\xe9", offset=0))):
        assert b"caf?" in pack_fields(message.to_map())


@pytest.mark.parametrize(("wanted", "is_failure"), [("result", False), (".", True), ("result db/table", True)])
def test_a_closed_folder_stays_on_the_node_and_the_other_results_come_back(project, monkeypatch, wanted, is_failure):
    write(project, {"a.py": ""})
    copy = sent(project, fetch=wanted)
    write(copy.folder, {"result": "1", "db/table": "2"})
    (copy.folder / "db").chmod(0)
    with monkeypatch.context() as patch:  # root may read any folder
        patch.setattr(os, "access", lambda path, _: bool(os.lstat(path).st_mode & 0o400))
        fetch = copy.fetch()
    (copy.folder / "db").chmod(0o700)
    assert (read(project), read(copy.folder)) == ({"a.py": "", "result": "1"}, {"db/table": "2"})
    assert fetch.warnings == [f"not fetched, and kept in beta:{copy.folder}: db"]
    assert fetch.failure == is_failure * f"cannot fetch all results: db is not readable; look in beta:{copy.folder}"


def test_an_array_treats_absolute_paths_as_a_single_job_does(project):
    write(project, {".gitignore": "data", "data/0.txt": "", "a.csv": ""})
    spec = snapshot(project, fetch="{}.out", command=["cp", "{}"])[0]
    task, _ = BatchJob(spec=spec, is_array=True).task_spec_and_variables(1, 0, bytes(project / "a.csv"), 1)
    copy = Copy(task).send()
    write(copy.folder, {"a.csv.out": "1"})
    assert copy.fetch().saved == {b"a.csv.out": b"a.csv.out"}

    spec = snapshot(project, command=["cat", project / "data/{}.txt"], tasks=[b"0"])[0]
    task, _ = BatchJob(spec=spec, is_array=True).task_spec_and_variables(1, 0, None, 1)
    assert Copy(task).launch.arguments == [b"cat", bytes(project / "data/0.txt")]


@pytest.mark.parametrize(
    ("word", "line", "is_moved"),
    [
        ("{}", "ROOT/data/0.txt", False),
        ("--input={}", "ROOT/sounds/0.wav", False),
        ("ROOT/sounds/{}.wav", "0", False),
        ("ROOT/{}", "data/0.txt", False),
        ("{}", "ROOT/a.csv", True),
        ("{}.out", "ROOT/data/0.txt", True),
    ],
)
def test_a_tasks_path_leads_into_the_copy_only_if_its_file_travels(project, word, line, is_moved):
    write(project, {".gitignore": "data\n*.wav", "data/0.txt": "", "sounds/0.wav": "", "a.csv": ""})
    word, line = (os.fsencode(text.replace("ROOT", str(project))) for text in (word, line))
    spec = snapshot(project, fetch="{}.out", command=["cat", word], tasks=[line])[0]
    copy = Copy(BatchJob(spec=spec, is_array=True).task_spec_and_variables(1, 0, line, 1)[0])
    folder = copy.folder if is_moved else project
    assert copy.launch.arguments[1] == word.replace(b"{}", line).replace(bytes(project), bytes(folder))


def test_an_array_over_sent_and_unsent_files_is_refused(project):
    write(project, {".gitignore": "*.wav", "0.wav": "", "0.txt": ""})
    with pytest.raises(UsageError, match=r"0\.txt, which travels, and for .*0\.wav, which does not"):
        snapshot(project, command=["cat", "{}"], tasks=[bytes(project / "0.wav"), bytes(project / "0.txt")])


@pytest.mark.parametrize("fetch", ["sub/file/", "sub/file/result", "sub/file/deep/{}.out"])
def test_a_sent_file_cannot_be_a_folder_of_results(project, fetch):
    write(project, {"sub/file": ""})
    with pytest.raises(UsageError, match="treats sub/file as a folder"):
        snapshot(project, fetch=fetch)
