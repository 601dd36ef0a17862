"""What `--fetch` does to the user's folder."""

import contextlib
import errno
import os
import shutil
import sqlite3
import subprocess
import sys

import pytest
from shoal.agent.jobs.queue.batch import JobId
from shoal.agent.jobs.sending import blocks, job_folder, node_side
from shoal.agent.jobs.sending.disk_use import list_disk_use
from shoal.agent.jobs.sending.home_side import Fetch, failures_of
from shoal.agent.jobs.system.state_dirs import work_directory_after_end

from tests.permissions import closed
from tests.unit.agent.jobs.sending.rig import Copy, read, sent, snapshot, write


def run(copy, script):
    subprocess.run(["sh", "-ec", script], cwd=copy.folder, check=True)
    return copy


def test_a_result_takes_a_name_only_if_home_has_what_was_received_or_the_same(project):
    write(project, {f"out/{name}": "old" for name in ("sent", "touched", "edited", "deleted", "linked", "gone")})
    copy = sent(project, fetch="out")
    write(project, {"out/touched": "old", "out/equal": "job", "out/edited.shoal-7": "taken"})
    write(project, dict.fromkeys(("out/edited", "out/linked", "out/added"), "you"))
    (project / "out/deleted").unlink()
    (project / "out/sent").chmod(0o600)
    write(copy.folder, {f"out/{name}": "job" for name in ("sent", "touched", "edited", "deleted", "equal", "added")})
    fetch = run(copy, "ln out/linked other; rm other out/gone").fetch()
    from_job = dict.fromkeys(
        ("sent", "touched", "equal", "edited.shoal-7-2", "deleted.shoal-7", "added.shoal-7"), "job"
    )
    own = {"edited": "you", "linked": "you", "added": "you", "edited.shoal-7": "taken", "gone": "old"}
    assert (read(project / "out"), (project / "out/sent").stat().st_mode & 0o777) == (from_job | own, 0o600)
    assert fetch.clash.startswith("the job changed out/added, out/deleted, out/edited, but had not received")
    assert (fetch.failure, copy.folder.exists()) == ("", False)


def test_a_deleted_file_is_moved_away_unless_an_earlier_attempt_made_it(project):
    write(project, {"out/yours": "you"})
    spec, task = snapshot(project, fetch="out")[0], JobId(job=1, task=0)
    run(Copy(spec, task).send(), "echo more >>out/yours; echo job | tee out/own out/edited").fetch()
    write(project, {"out/edited": "edit"})
    fetch = run(Copy(spec, task).send(), "rm out/*").fetch()
    kept = {".gitignore": "*\n", "7/out/yours": "youmore\n", "7/out/edited": "edit"}
    assert (read(project / "out"), read(project / ".shoal-removed")) == ({}, kept)
    assert fetch.warnings == ["the job deleted out/edited, out/yours; moved to .shoal-removed/7"]

    write(project, {"out/yours": "again"})
    spec, warnings = snapshot(project, fetch="out")
    copy = Copy(spec).send()
    assert (warnings, read(copy.folder)) == ([], {"out/yours": "again"})
    run(copy, "rm out/yours").fetch()
    assert read(project / ".shoal-removed") == kept | {"7-2/out/yours": "again"}


@pytest.mark.parametrize("is_clash", [False, True])
def test_a_deleted_file_with_the_users_work_in_it_is_moved_away_although_an_attempt_wrote_it_last(project, is_clash):
    (project / "out").mkdir()
    spec, task = snapshot(project, fetch="out")[0], JobId(job=1, task=0)
    copy = run(Copy(spec, task).send(), "echo job | tee out/a out/own")
    if is_clash:
        write(project, {"out/a": "you\n"})
    copy.fetch()
    write(project, {"out/a": "you\n"})
    run(Copy(spec, task).send(), "echo more | tee -a out/a out/own").fetch()
    run(Copy(spec, task).send(), "rm out/a out/own").fetch()
    assert read(project / ".shoal-removed/7") == {"out/a": "you\nmore\n"}


@pytest.mark.parametrize(
    ("script", "edit", "conditions", "words"),
    [
        (":", {}, {"has_seen_end": False}, "because nobody saw the command end"),
        (":", {}, {"may_replace": False}, ""),
        ("rm -r out", {}, {}, "because out is missing too"),
        ("echo job >out/b", {"out/b": "you"}, {}, "because not all results are in place"),
        (
            "rm out/b",
            {"out/b": "you"},
            {},
            "the job changed out/b, but had not received what is here; nothing is deleted",
        ),
    ],
)
def test_nothing_is_deleted_in_doubt(project, script, edit, conditions, words):
    write(project, before := {"out/a": "old", "out/b": "old"})
    copy = run(sent(project, fetch="out"), f"rm out/a; {script}")
    write(project, edit)
    fetch = copy.fetch(**conditions)
    assert (before | edit).items() <= read(project).items()
    assert words in "; ".join((fetch.clash, *fetch.warnings))


def test_a_fetch_after_an_interrupted_clearing_deletes_nothing(project, monkeypatch):
    write(project, before := {"out/a": "old", "out/b": "old"})
    copy = sent(project, fetch="out")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(os, "rmdir", lambda _: (_ for _ in ()).throw(KeyboardInterrupt))
        job_folder.JobFolder(copy.key).clear((), (), ())
    assert (bool(copy.fetch().failure), read(project), copy.folder.exists()) == (True, before, False)


def test_folders_that_the_job_has_made_read_only_are_cleared(project):
    write(project, {"data/a": "old"})
    copy = run(sent(project, fetch="out"), "mkdir -p out/run; touch out/run/model; chmod a-w data out out/run")
    folder = job_folder.JobFolder(copy.key)
    _, results = folder.list_results([b"out"], lists_all_kinds=True)
    with closed(project):  # Meanwhile even root obeys modes.
        folder.clear(results, (), [b"out"])
    assert not copy.folder.exists()


def test_a_folder_with_files_that_the_job_did_not_receive_stays(project):
    write(project, before := {"out/gone/.env": "key", "out/swapped/.env": "key", "out/swapped/a": "old"})
    fetch = run(sent(project, fetch="out"), "rmdir out/gone").fetch()
    assert fetch.warnings == ["the job deleted out/gone, but had not received all that is in it"]
    fetch = run(sent(project, fetch="out"), "rm -r out/swapped; printf job >out/swapped").fetch()
    assert (read(project), bool(fetch.clash)) == (before | {"out/swapped.shoal-7": "job"}, True)


def test_a_job_of_the_last_release_fetches_only_files_and_deletes_nothing(project):
    write(project, before := {"out/a": "old", "out/b": "old"})
    spec = snapshot(project, fetch="out")[0]
    copy = Copy(spec.replace(files=spec.files.replace(mirrors_changes=False))).send()
    run(copy, "cd out; rm a b; mkdir b empty; printf job >b/c; ln -s b link").fetch()
    assert read(project) == before | {"out/b.shoal-7/c": "job"}
    assert sorted(path.name for path in (project / "out").iterdir()) == ["a", "b", "b.shoal-7"]


def test_folders_that_swap_names_are_noticed_although_their_files_have_equal_times(project):
    write(project, {"out/a/x": "1", "out/b/x": "2"})
    for name in "ab":
        os.utime(project / f"out/{name}/x", (5, 5))
    run(sent(project, fetch="out"), "cd out; mv a c; mv b a; mv c b").fetch()
    assert read(project) == {"out/a/x": "2", "out/b/x": "1"}


def test_links_come_back_relative_unless_they_lead_out(project):
    write(project, {"out/x": ""})
    (project / "out/outer").symlink_to("/usr")
    copy = sent(project, fetch="out")
    (project / "out/last").symlink_to("yours")
    fetch = run(copy, "cd out; ln -s x last; ln -s $PWD/x best; ln -s outer/bin chain; ln -s ../.. up").fetch()
    links = {path.name: str(path.readlink()) for path in (project / "out").iterdir() if path.is_symlink()}
    assert (links, fetch.clash) == ({"last": "x", "best": "x", "outer": "/usr"}, "")
    assert fetch.warnings == [f"not fetched, and kept in beta:{copy.folder}: out/chain, out/up"]


def test_a_linked_path_is_resolved_at_submission_and_no_other_link_is_written_through(project):
    write(project.parent, {"big/old": "1", "other/yours": "2", "project/src/a": "3"})
    (project / "out").symlink_to("../big")
    (project.parent / "big/side").symlink_to("../other")
    copy = sent(project, fetch="out")
    (project / "out").unlink()
    (project / "out").symlink_to("../other")
    (project.parent / "big/late").symlink_to("../other")
    fetch = run(copy, "cd out; cp old new; ln -s ../src/a code; mkdir late; printf job >late/yours").fetch()
    assert read(project.parent / "big") == {"old": "1", "new": "1", "late.shoal-7/yours": "job"}
    assert (read(project.parent / "other"), (project.parent / "big/code").read_text()) == ({"yours": "2"}, "3")
    assert "out/late.shoal-7" in fetch.clash


def test_a_fetched_link_within_the_project_stays_a_link(project):
    write(project, {"runs/5/log": "1", "a.py": ""})
    (project / "latest").symlink_to("runs/5")
    fetch = run(sent(project, "a.py", "latest"), "printf 2 >>latest/log; cp runs/5/log latest/seen").fetch()
    assert (read(project / "runs/5"), fetch.missing) == ({"log": "12", "seen": "12"}, [])


def test_a_deleted_file_on_another_disk_stays_on_that_disk(project, monkeypatch):
    def rename(source, target, real=os.rename):
        if os.fsencode(target).startswith(bytes(project)):
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        real(source, target)

    write(project.parent, {"big/a": "old"})
    (project / "out").symlink_to("../big")
    monkeypatch.setattr(os, "rename", rename)
    fetch = run(sent(project, fetch="out"), "rm out/a").fetch()
    assert read(project.parent / "big")[".shoal-removed/7/out/a"] == "old"
    assert fetch.warnings == [f"the job deleted out/a; moved to {project.parent}/big/.shoal-removed/7"]


def test_of_a_venv_only_its_own_entries_are_dropped(project):
    write(project, {"out/sub/lib/yours": "old"})
    copy = sent(project, fetch=".")
    venv = [f"{folder}/{name}" for folder in (".venv", "run", "out/sub") for name in ("pyvenv.cfg", "bin/python")]
    write(copy.folder, dict.fromkeys((*venv, "run/model", "out/__pycache__/a.pyc"), "job"))
    assert (copy.fetch().warnings, read(project)) == ([], {"out/sub/lib/yours": "old", "run/model": "job"})
    assert ((project / ".venv").exists(), copy.folder.exists()) == (False, False)
    write(project, dict.fromkeys((*venv, "out/sub/model"), "you"))
    assert read(sent(project, "out").folder).keys() == {"out/sub/model"}


def test_the_next_copy_gets_the_same_path_and_the_kept_output_of_the_last_stays(project):
    spec = snapshot(project, fetch="out")[0]
    first = run(Copy(spec, names=["a-1"]).send(), "touch out kept")
    assert Copy(spec, names=["a-1", "a-2"]).folder.name == "a-2"
    (warning,) = first.fetch().warnings
    assert (read(first.folder), f"/{first.key}: kept" in warning) == ({"kept": ""}, True)
    second = Copy(spec, names=["a-1"]).send()
    assert (second.folder, read(second.folder)) == (first.folder, {})
    second.fetch()
    assert (read(first.folder.parents[1] / first.key), os.path.lexists(second.folder.parent)) == ({"kept": ""}, False)


@pytest.mark.parametrize("name", ["a-1", "b-1"])
def test_what_a_job_writes_above_its_copy_is_reported_and_no_other_job_sees_it(project, name):
    spec = snapshot(project)[0]
    first = run(Copy(spec, names=["a-1"]).send(), "printf A >../res")
    other = run(Copy(spec, names=[name]).send(), "test ! -e ../res; touch kept")
    work = first.folder.parents[1]
    assert work_directory_after_end(str(first.folder), first.key) == str(work / first.key)
    assert [use.kind for use in list_disk_use()] == ["store", "copy", "copy"]
    kept = work / f"{first.key}.parent"
    assert first.fetch().warnings == [f"written above the job's copy, and kept in beta:{kept}: res"]
    other.fetch()
    run(Copy(spec, names=["a-1"]).send(), "test ! -e ../res").fetch()
    assert read(kept) == {"res": "A"}
    listed = {(use.kind, use.path, use.ran_as) for use in list_disk_use() if use.kind != "store"}
    assert listed == {("kept output", str(kept), ""), ("kept output", str(work / other.key), other.folder.name)}


@pytest.mark.parametrize("levels", [0, 1])
def test_a_copy_that_was_deleted_by_hand_does_not_take_the_next_one_of_its_name(project, levels):
    write(project, {"out": "old"})
    spec = snapshot(project, fetch="out")[0]
    folder = (first := Copy(spec, names=["a-1"]).send()).folder
    shutil.rmtree(folder.parent if levels else folder)
    second = run(Copy(spec, names=["a-1"]).send(), "printf half >out")
    assert (bool(first.fetch().failure), read(project), read(second.folder)) == (True, {"out": "old"}, {"out": "half"})


def test_a_deleted_project_is_not_made_again(project):
    copy = run(sent(project, fetch="out"), "mkdir out; touch out/a")
    shutil.rmtree(project)
    assert (bool(copy.fetch().failure), project.exists(), read(copy.folder)) == (True, False, {"out/a": ""})


def test_a_repository_that_the_job_has_made_is_not_merged_into_the_users(project):
    write(project, {"a": ""})
    copy = sent(project, "a checkpoint", ". checkpoint .env")
    write(copy.folder, dict.fromkeys((".git/refs/heads/main", "sub/.ssh/config", ".env", "result"), "job"))
    copy.fetch()
    assert read(project).keys() == {"a", ".env", "result"}
    assert read(copy.folder).keys() == {".git/refs/heads/main", "sub/.ssh/config"}


def test_a_superseded_attempt_takes_no_name(project):
    write(project, {"out/a": "old"})
    copy = sent(project, fetch="out")
    write(copy.folder, {"out/a": "late", "out/b": "late", "out/c/d": "late"})
    copy.fetch(may_replace=False)
    assert read(project / "out") == {"a": "old", "a.shoal-7": "late", "b.shoal-7": "late", "c.shoal-7/d": "late"}


def test_other_output_stays_on_the_node_and_is_named(project):
    write(project, {"a.py": "", "changed": "1"})
    copy = sent(project, fetch="deep/er/result absent")
    made = ("deep/er/result", "model.bin", "changed", ".venv/pyvenv.cfg", ".venv/bin/python", "__pycache__/a.pyc")
    write(copy.folder, dict.fromkeys(made, "2"))
    fetch = copy.fetch()
    assert read(copy.folder) == {"model.bin": "2", "changed": "2"}
    assert fetch.warnings == [f"not fetched, and kept in beta:{copy.folder}: changed, model.bin"]
    assert failures_of([fetch], expects_all_paths=True) == ["the job did not write absent, or made it a link elsewhere"]
    assert failures_of([fetch, Fetch("gamma", "?", has_seen_end=True)], expects_all_paths=True) == []


@pytest.mark.parametrize("name", ["../evil", "/evil", "out/../../evil", "other", "out/a\0", ".", "out/.git/HEAD"])
@pytest.mark.parametrize("kind", ["files", "links", "folders", "removed"])
def test_nothing_changes_outside_the_fetched_paths_whatever_the_node_sends(project, monkeypatch, kind, name):
    def list_results(self, wanted, real=job_folder.JobFolder.list_results, **more):
        listing, entries = real(self, wanted, **more)
        rows = {"files": listing.files[0][1:], "links": [b"first"], "folders": [0o777]}
        listed = [(os.fsencode(name), *rows[kind])] if kind in rows else [os.fsencode(name)]
        return listing.replace(**{"files": [], kind: listed}), entries

    write(project, {"out/first": ""})
    copy = sent(project, fetch="out")
    write(copy.folder, {"out/result": "evil"})
    monkeypatch.setattr(job_folder.JobFolder, "list_results", list_results)
    monkeypatch.setattr(node_side, "read_blocks", lambda *_: iter([b"evil"] if kind == "files" else []))
    assert "cannot fetch" in copy.fetch().failure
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


def test_a_sent_file_that_a_power_cut_has_emptied_is_no_result(project):
    write(project, {"out/model": "good"})
    copy = sent(project, fetch="out")
    status = (copy.folder / "out/model").stat()
    os.truncate(copy.folder / "out/model", 0)
    os.utime(copy.folder / "out/model", ns=(status.st_mtime_ns, status.st_mtime_ns))
    os.utime(f"{copy.folder}.sent")
    assert (copy.fetch().clash, read(project)) == ("", {"out/model": "good"})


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


@pytest.mark.parametrize("own_umask", [0o077, 0])
def test_folders_get_the_modes_that_the_job_gave_them(project, own_umask):
    write(project, dict.fromkeys(("old/closed/a", "old/yours/a", "old/open/a"), ""))
    (project / "old/open").chmod(0o777)
    copy = sent(project, fetch="new/out old")
    run(copy, "umask 022; mkdir -p new/out/own; touch new/out/r old/open/b; chmod 700 new/out/own old/closed old/yours")
    (project / "old/yours").chmod(0o710)
    umask = os.umask(own_umask)
    try:
        copy.fetch()
    finally:
        os.umask(umask)
    modes = {"new": 0o755, "new/out": 0o755, "new/out/own": 0o700}
    modes |= {"old/closed": 0o700, "old/yours": 0o710, "old/open": 0o777}
    assert {name: (project / name).stat().st_mode & 0o777 for name in modes} == modes


def query(path, statement="select * from t"):
    with contextlib.closing(sqlite3.connect(path, autocommit=True)) as database:
        return [value for (value,) in database.execute(statement)]


def test_a_log_that_a_job_has_left_does_not_land_beside_a_changed_database(project):
    (project / "out").mkdir()
    for statement in "pragma journal_mode=wal", "create table t as select 'old'":
        query(project / "out/db", statement)
    copy = sent(project, fetch="out")
    insert_and_die(copy.folder / "out/db", 1)
    query(project / "out/db", "insert into t values ('you')")
    copy.fetch(clears=False)
    assert "out/db-wal" in copy.fetch().clash
    assert read(project / "out").keys() == {"db", "db.shoal-7", "db.shoal-7-wal", "db.shoal-7-shm"}
    assert (query(project / "out/db"), query(project / "out/db.shoal-7")) == (["old", "you"], ["old", 1])


def insert_and_die(path, value):
    job = f"(c := sqlite3.connect(sys.argv[1])).execute('insert into t values ({value})'); c.commit()"
    subprocess.run([sys.executable, "-Sc", f"import os, sqlite3, sys; {job}; os._exit(0)", path], check=True)


@pytest.mark.parametrize("send", [".", "a.py"])
@pytest.mark.parametrize("place", ["project/db", "project/inner", "outer"])
def test_a_database_that_is_fetched_by_its_name_travels_with_its_log(project, send, place):
    write(project, {"a.py": ""})
    for statement in "pragma journal_mode=wal", "create table t as select 0":
        query(project.parent / place, statement)
    if place != "project/db":
        (project / "db").symlink_to(project.parent / place)
    insert_and_die(project / "db", 1)
    copy = sent(project, send, "db")
    query(copy.folder / "db", "insert into t values (2)")  # It also deletes the log.
    assert failures_of([copy.fetch()], expects_all_paths=True) == []
    assert query(project / "db") == [0, 1, 2]

    insert_and_die((copy := sent(project, send, "db")).folder / "db", 3)
    assert failures_of([copy.fetch()], expects_all_paths=True) == []
    assert query(project / "db") == [0, 1, 2, 3]


def test_a_name_that_only_looks_like_a_log_of_a_fetched_folder_is_not_sent(project):
    write(project, {"a.py": "", "notes/a": "", "notes-journal": "private", "db": "", "db-wal/a": "private"})
    assert read(sent(project, "a.py", "notes db").folder).keys() == {"a.py", "notes/a", "db"}


@pytest.mark.parametrize(
    ("script", "edit", "changes"),
    [
        ("printf job >db", {"db-journal": "you"}, {"db.shoal-7": "job", "db.shoal-7-wal": "old"}),
        ("printf job >db; rm db-wal", {"db-wal": "you"}, {"db.shoal-7": "job"}),
        (
            "printf job | tee db db-2 db-wal",
            {"db": "you"},
            {"db-2": "job", "db.shoal-7": "job", "db.shoal-7-wal": "job"},
        ),
        ("rm db-wal", {"db": "you"}, {}),
        ("printf job | tee db db-wal", {"db": "job"}, {"db-wal": "job"}),  # as after a crash between the two
        ("printf job | tee db other; rm db-wal", {"other": "you"}, {"db": "job", "db-wal": "", "other.shoal-7": "job"}),
    ],
)
def test_the_files_of_a_database_change_together_or_not_at_all(project, script, edit, changes):
    write(project / "out", before := {"db": "old", "db-wal": "old"})
    copy = run(sent(project, fetch="out"), f"cd out; {script}")
    write(project / "out", edit)
    fetch = copy.fetch()
    assert read(project / "out") == {name: text for name, text in (before | edit | changes).items() if text}
    assert (fetch.failure, bool(fetch.clash)) == ("", "you" in edit.values())


def test_no_file_of_a_database_is_saved_if_one_cannot_be(project, monkeypatch):
    def write_all(descriptor, part, real=blocks.write_all):
        if part == b"log":
            raise OSError(errno.ENOSPC, "No space left on device")
        real(descriptor, part)

    copy = sent(project, fetch="out")
    write(copy.folder, database := {"out/db": "job", "out/db-wal": "log"})
    write(copy.folder, other := {"out/" + "n" * 255: "job"})
    monkeypatch.setattr(blocks, "write_all", write_all)
    assert (bool(copy.fetch().failure), read(project), read(copy.folder)) == (True, other, database)


def test_a_file_in_a_venvs_folders_is_a_result_unless_a_package_has_put_it_there(project):
    copy = sent(project, fetch="out")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", copy.folder / "out/run"], check=True)
    (packages,) = copy.folder.glob("out/run/lib/*/site-packages")
    write(packages, {"a-1.dist-info/RECORD": 'a.py,,\n../../../bin/a,,\n"../../../share/a/b,c",,\n', "a.py": ""})
    write(copy.folder / "out/conda", {"conda-meta/a.json": '{"files": ["lib/a.so"]}', "conda-meta/bad.json": "["})
    write(copy.folder / "out", dict.fromkeys(("run/bin/a", "run/share/a/b,c", "conda/lib/a.so"), "package"))
    results = dict.fromkeys(("run/share/m", "run/bin/m", "run/lib/m", "run/etc/deep/m", "conda/lib/m"), "job")
    write(copy.folder / "out", results)
    write(copy.folder, {".venv/pyvenv.cfg": "", ".venv/share/m": "job"})
    assert copy.fetch().warnings == [f"not fetched, and kept in beta:{copy.folder}: .venv/share/m"]
    assert (read(project / "out"), read(copy.folder)) == (results, {".venv/share/m": "job"})
    assert sorted(path.name for path in (project / "out/run").iterdir()) == ["bin", "etc", "lib", "share"]
