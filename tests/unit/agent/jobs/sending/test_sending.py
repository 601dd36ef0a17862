"""What `--send` takes, and how it travels."""

import fcntl
import itertools
import os
import random
import subprocess
import time
from pathlib import Path

import pytest
from shoal.agent.errors import Refused, ShoalError, TryAgain, Unreachable, UsageError
from shoal.agent.jobs.detached.runner_messages import ReadLog, read_log_part
from shoal.agent.jobs.model.keeper_messages import CopyEnded, exit_report_for_error
from shoal.agent.jobs.model.spec import JobTerms
from shoal.agent.jobs.model.transfer_messages import FileBlock, TransferFailed
from shoal.agent.jobs.queue.batch import BatchJob, JobId
from shoal.agent.jobs.queue.file_records import FileRecords, Predecessor
from shoal.agent.jobs.queue.transfers import _with_outcome
from shoal.agent.jobs.sending import block_store, blocks, choosing, job_folder, storing
from shoal.agent.jobs.sending.changes import names_changed_since
from shoal.agent.jobs.sending.channel import Channels
from shoal.agent.jobs.sending.home_side import Fetch
from shoal.agent.protocol.frames import pack_fields

from tests.unit.agent.jobs.sending.rig import Copy, read, sent, snapshot, write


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
    keys = (
        "id_rsa",
        "id_dsa",
        "id_ed25519_github",
        "id_ecdsa_sk",
        "id_rsa.old",
        "prod.env",
        ".git-credentials",
        ".pypirc",
        "prod.env.shoal-7",
    )
    others = {"id_rsa.pub", "id_ed25519_github.pub", "id_rsample", "env.py"}
    write(project, dict.fromkeys((*keys, *others), ""))
    assert read(sent(project).folder).keys() == others


def test_files_whose_contents_show_a_secret_travel_only_if_named(project):
    key, certificate = (f"-----BEGIN {kind}-----\n" for kind in ("RSA PRIVATE KEY", "CERTIFICATE"))
    secrets = {".npmrc": "//host/:_authToken=abc", ".pgpass": "", "deploy.key": key, "kaggle.json": ""}
    secrets["out/server.pem"] = certificate + key
    others = {"ca.pem": certificate, "answers.key": "abc", "web/.npmrc": "fund=false\n//host/:_authToken=${TOKEN}\n"}
    write(project, secrets | others)
    spec, warnings = snapshot(project, fetch="out")
    assert warnings == [f"not sent: {', '.join(secrets)}; --send NAME sends one"]
    assert read(sent(project, " ".join(secrets)).folder) == secrets
    copy = Copy(spec).send()
    assert read(copy.folder) == others

    write(copy.folder, {"out/new.key": key, "out/server.pem": certificate})
    assert copy.fetch().warnings == [f"not fetched, and kept in beta:{copy.folder}: out/new.key"]
    assert "out/server.pem" not in read(Copy(spec, copy.task, is_retry=True).send().folder)
    write((copy := sent(project, fetch="out/new.key")).folder, {"out/new.key": key})
    assert (copy.fetch().warnings, read(project)["out/new.key"]) == ([], key)


def test_result_that_has_clashed_with_a_private_key_is_not_sent(project):
    key = "-----BEGIN PRIVATE KEY-----\n"
    write(project, {"deploy.key.shoal-7_2": key, "answers.key.shoal-7_2": "abc"})
    assert read(sent(project).folder).keys() == {"answers.key.shoal-7_2"}


def test_git_must_be_able_to_say_what_it_ignores(project):
    write(project, {".gitignore": "*.json\r\n\r\nscratch/\r\n", "exp/run.py": "", "exp/key.json": "", "scratch/a": ""})
    subprocess.run(["git", "init", "-q"], cwd=project, check=True)
    assert read(sent(project / "exp").folder).keys() == {"run.py"}
    with pytest.raises(UsageError, match=r"git ignores .*scratch"):
        snapshot(project / "scratch")
    write(project, {".git/config": "[damaged"})
    with pytest.raises(UsageError, match="git cannot say what it ignores"):
        snapshot(project / "exp")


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
    (project / "chain").symlink_to("outer/b")
    assert snapshot(project)[1] == ["not sent: chain, outer; --send NAME sends one"]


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
        if path.is_file():
            path.write_bytes(b"")
    assert read(sent(project).folder) == read(project)


@pytest.mark.parametrize(
    ("send", "fetch", "words"),
    [
        ("..", "", "outside the working directory"),
        (".", "/etc/passwd", "outside the working directory"),
        ("", "out", "--fetch needs --send"),
        ("absent", "", "absent: No such file"),
        (".", ".shoal-removed/7", "deleted files do not travel"),
        (".", "*.csv", "patterns are not expanded"),
        ("pipe", "", "neither a file nor a folder"),
    ],
)
def test_wrong_paths_are_refused(project, send, fetch, words):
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


def test_a_fetched_path_is_sent_too_unless_it_is_large(project, monkeypatch):
    write(project, {".gitignore": "out\nruns", "out/a": "12", "out/.env": "", "runs/0/b": "345", "runs/9/c": "6789"})
    spec, warnings = snapshot(project, fetch="out runs/{}", tasks=[b"0", b"1"])
    assert read(Copy(spec).send().folder).keys() == {".gitignore", "out/a", "runs/0/b"}
    assert warnings == ["not sent: runs, out/.env; --send NAME sends one"]
    assert read(sent(project, ".gitignore", ".").folder).keys() == {".gitignore"}

    monkeypatch.setattr(choosing, "MAX_UNNAMED_BYTES", 6)
    spec, (omitted, warning) = snapshot(project, ".gitignore", "out runs")
    folder = Copy(spec).send().folder
    assert (read(folder).keys(), (folder / "runs").is_dir()) == ({".gitignore", "out/a"}, True)
    assert ("runs" in omitted, warning.endswith("will fail; add --send runs")) == (True, True)
    assert "runs/9/c" in read(sent(project, "runs", "runs").folder)


@pytest.mark.parametrize("neighbours", [0, 5])
@pytest.mark.parametrize(
    ("mode", "changes", "expected"), [("a", 99, "start"), ("w", 3, "text3"), ("w", 4, UsageError), ("gone", 1, None)]
)
def test_a_file_that_changes_while_it_is_read(project, monkeypatch, neighbours, mode, changes, expected):
    def open_to_read(path, real=storing.open_to_read):
        if mode == "gone":
            log.unlink(missing_ok=True)
        return real(path)

    def read_parts(descriptor, size, real=storing.read_parts):
        parts = [*real(descriptor, size)]
        is_first_pass = mode != "gone" and os.path.sameopenfile(descriptor, file.fileno()) and next(passes) % 2
        if is_first_pass and (number := next(numbers)) <= changes:
            with log.open(mode) as writer:
                writer.write(f"text{number}")
            os.utime(log, (number, number))
        return parts

    log, numbers, passes = project / "log", itertools.count(1), itertools.count(1)
    others = {f"m{number}": "same" for number in range(neighbours)}
    write(project, {"log": "start", **others})
    monkeypatch.setattr(storing, "open_to_read", open_to_read)
    monkeypatch.setattr(storing, "read_parts", read_parts)
    with log.open() as file:
        if expected is UsageError:
            with pytest.raises(UsageError, match="cannot send log: it changed while it was read"):
                snapshot(project)
        else:
            assert read(sent(project).folder) == others | ({"log": expected} if expected else {})


def test_unchanged_files_are_not_read_again_but_an_edit_that_hides_its_time_is_seen(project, monkeypatch):
    monkeypatch.setattr(storing, "_TICK_NS", 0)
    write(project, {"large": "a" * 200_000, "small": "old"})
    snapshot(project)
    while (project / "small").stat().st_ctime_ns > time.time_ns() - 20_000_000:
        time.sleep(0.005)
    status = (project / "small").stat()
    write(project, {"small": "new"})
    os.utime(project / "small", ns=(status.st_atime_ns, status.st_mtime_ns))
    opened = []
    monkeypatch.setattr(storing, "open_to_read", lambda path: opened.append(path) or blocks.open_to_read(path))
    assert (read(sent(project).folder)["small"], opened) == ("new", [bytes(project / "small")])


def test_a_torn_block_is_noticed_after_a_boot(project, monkeypatch):
    store = block_store.BlockStore()
    with store.adding():
        path = Path(store.path(digest := store.add(b"whole")))
    status = path.stat()
    path.write_bytes(b"")
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    monkeypatch.setattr(block_store, "_mark_of_boot", lambda: (status.st_mtime_ns + 1) % 10**9)
    assert not store.has(digest)


def test_impossible_times_are_clamped():
    times = [-11_644_473_600 * 10**9, 5, 10**19]
    clamped = [blocks.mtime_of(os.stat_result((0,) * 10, {"st_mtime_ns": time_ns})) for time_ns in times]
    assert clamped == [-(2**31) * 10**9, 5, 2**63 - 1]


def test_a_deep_folder_travels_both_ways(project, monkeypatch, request):
    request.addfinalizer(lambda: subprocess.run(["rm", "-rf", project], check=True))
    monkeypatch.setattr(os, "fsync", lambda _: None)
    deep = Path()
    for _ in range(1100):
        (project / (deep := deep / "d")).mkdir()
    (project / deep / "a").write_text("old")
    copy = sent(project, "d", "d")
    (copy.folder / deep / "a").rename(copy.folder / deep / "b")
    assert (copy.fetch().failure, os.listdir(project / deep), copy.folder.exists()) == ("", ["b"], False)  # noqa: PTH208


@pytest.mark.parametrize(
    ("send", "text", "is_refused"),
    [
        (".", "cd ROOT", True),
        (".", 'cd "$HOME/project/" && make', True),
        (".", "cat ~/project/src/a", True),
        (".", 'cat "${HOME}"/project/src/*.py', True),
        (".", "cat ROOT/$NAME", True),
        ("src", "echo >ROOT/out/new", True),
        ("src", "cd ROOT", False),
        (".", "cat ROOT/data/set ROOT/data/$NAME ROOT/outer/x", False),
        (".", "cat ROOT2/src/a /backupROOT/src/a $DISKROOT/src/a ROOT/../other", False),
        (".", "true  # it was in ROOT", False),
    ],
)
@pytest.mark.parametrize("where", ["argument", "script", "batch script"])
def test_a_path_that_would_lead_to_the_nodes_own_files_is_refused(project, where, send, text, is_refused):
    text = text.replace("ROOT", str(project))
    write(project, {".gitignore": "data", "data/set": "", "src/a": "", "src/job.sh": text * (where == "script")})
    (project / "outer").symlink_to("/usr")
    command = ["sh", "-c", text] if where == "argument" else ["sh", "src/job.sh"]
    arguments = {"command": command, "script": text * (where == "batch script")}
    if is_refused:
        with pytest.raises(UsageError, match="leads to the node's own files"):
            snapshot(project, send, "out", **arguments)
    else:
        assert snapshot(project, send, "out", **arguments)[0].files.manifest


def test_a_path_in_a_docstring_is_no_reason_to_refuse(project):
    write(project, {"a.py": f'"""Run it in {project}."""\ndef f():\n    """See\n    {project}/a.py"""\n'})
    assert snapshot(project, command=["python", "a.py"])[0].files.manifest
    write(project, {"a.py": f'"""Reads itself."""\nopen("{project}/a.py")\n"""The end."""\n'})
    with pytest.raises(UsageError, match=r"a\.py has the path"):
        snapshot(project, command=["python", "a.py"])


def test_the_files_that_have_changed_since_a_snapshot_are_named(project):
    write(project, dict.fromkeys(("same", "touched", "edited", "deleted"), "old"))
    files = snapshot(project)[0].files
    write(project, {"touched": "old", "edited": "new", "added": ""})
    (project / "deleted").unlink()
    assert names_changed_since(files, ()) == [b"added", b"deleted", b"edited"]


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
            job_folder.JobFolder(copy.key).clear((), (), ())
            assert not copy.folder.exists()
    assert (limit > 3, read(copy.folder)) == (True, before)

    write(copy.folder, {name: text.encode("latin-1") for name, text in results.items()})
    for limit in itertools.count():
        try:
            fetch = copy.fetch(limit)
            break
        except Unreachable:
            assert all(text in (before.get(name), results.get(name)) for name, text in read(project).items())
    assert (limit > 8, read(project), fetch.clash, fetch.failure) == (True, before | results, "", "")


def test_tasks_get_what_earlier_jobs_and_their_own_attempts_changed(project):
    def attempt(job, task, text, earlier=(), *, is_retry=False):
        copy = Copy(spec, JobId(job=job, task=task), earlier, is_retry=is_retry).send()
        seen = read(copy.folder / "out")["model"]
        write(copy.folder / "out", {"model": text})
        return seen, bool(copy.fetch().clash)

    write(project, {".gitignore": "out", "out/model": "old"})
    spec = snapshot(project, fetch="out")[0]
    first = [Predecessor(JobId(job=1), spec.files)]
    assert attempt(1, 0, "1") == ("old", False)
    assert attempt(1, 0, "2", is_retry=True) == ("1", False)
    assert attempt(2, 0, "3", first) == ("2", False)
    assert attempt(2, 1, "4", first) == ("2", True)
    assert attempt(2, 1, "5", first, is_retry=True) == ("3", False)
    assert read(project / "out") == {"model": "5", "model.shoal-7": "4"}


def test_a_job_gets_what_an_earlier_job_changed_in_a_subfolder_but_not_its_secrets(project):
    write(project, {"sub/data": "old"})
    inner, outer = snapshot(project / "sub", fetch="data .env")[0], snapshot(project)[0]
    copy = Copy(inner).send()
    write(copy.folder, {"data": "new", ".env": "secret"})
    copy.fetch()
    assert read(Copy(outer, earlier=[Predecessor(copy.task, inner.files)]).send().folder) == {"sub/data": "new"}


def test_the_blocks_that_only_a_retry_needed_go_when_it_is_released(project, tmp_path):
    spec, task = snapshot(project, fetch="out")[0], JobId(job=1, task=0)
    for number in range(3):
        copy = Copy(spec, task, is_retry=number > 0).send()
        write(copy.folder, {"out/model": str(number) * 200_000})
        copy.fetch()
        assert [*copy.records.copies_with_records()] != []
        copy.records.release_copy(1, copy.key)
    assert [*copy.records.copies_with_records()] == []
    assert [path for path in tmp_path.rglob("*") if path.stat().st_size >= 200_000] == [project / "out/model"]


def test_a_clean_up_spares_the_lock_and_the_snapshot_of_a_living_process(project):
    write(project, {"a": "text"})
    spec, store = snapshot(project)[0], block_store.BlockStore()
    with Path(store.directory, "saving.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        store.remove_unpinned()
        assert Path(lock.name).exists()
    with store.adding(), pytest.raises(BlockingIOError):
        store.remove_unpinned()
    assert read(Copy(spec).send().folder) == {"a": "text"}


def test_contents_expire_after_a_week_unless_a_listed_job_refers_to_them(project):
    write(project, {"a": "pinned", "b": "unused"})
    pinned, unused = (snapshot(project, name)[0] for name in "ab")
    store, records = block_store.BlockStore(), FileRecords("queue")
    records.pin_snapshot(1, pinned.files)
    write(project, {"c": "new"})
    snapshot(project, "c")  # This process holds its last snapshot.
    for path in Path(store.directory).iterdir():
        os.utime(path, (0, time.time() - 8 * 86400))
    snapshot(project, "c")
    assert store.read_manifest(pinned.files.manifest).entries[0].name == b"a"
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


def test_no_process_of_an_older_release_runs_a_new_job_with_files(project):
    spec = snapshot(project)[0]
    assert (spec.required_features, BatchJob(spec=spec).min_queue_release) == (["mirror"], "0.20.0")
    assert spec.replace(files=spec.files.replace(mirrors_changes=False)).required_features == []


def test_reports_can_name_a_file_that_is_not_utf8():
    name, failed = os.fsdecode(b"caf\xe9"), []
    with pytest.raises(TryAgain), Channels(failed.append).use():
        raise TryAgain(name)
    ends = (
        _with_outcome(CopyEnded(code=0), Fetch(name, name, has_seen_end=True), [name, name]),
        exit_report_for_error(Refused(name, hint=name)),
    )
    for message in (*failed, *ends, read_log_part(ReadLog(path=b"/missing/caf\xe9", offset=0))):
        assert b"caf?" in pack_fields(message.to_map())


def test_an_array_treats_absolute_paths_as_a_single_job_does(project):
    write(project, {".gitignore": "data", "data/0.txt": "", "a.csv": ""})
    spec = snapshot(project, fetch="{}.out", command=["cp", "{}"])[0]
    task, _ = BatchJob(spec=spec, is_array=True).task_spec_and_variables(1, 0, bytes(project / "a.csv"), 1)
    copy = Copy(task).send()
    write(copy.folder, {"a.csv.out": "1"})
    assert (copy.fetch().failure, read(project)["a.csv.out"]) == ("", "1")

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
