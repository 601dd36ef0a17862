"""The command of `shoal-shutdown.service`, without systemd. `queue/test_shutdown.py` shuts real machines down."""

import json

# Notes its start and each SIGTERM in the file $0, and then runs $1.
JOB = 'trap "echo term >>$0; $1" TERM; echo start >>$0; while :; do sleep 0.1; done'


def test_machine_shutdown_gives_jobs_a_grace_period_until_the_systemd_unit_stops(make_lab, eventually):
    def notes():
        return {path.stem: path.read_text().split() for path in lab.directory.glob("*.notes")}

    def states():
        tasks = json.loads(lab.run("-o", "json", command="jobs")[1])["jobs"]
        return [(task["state"], "home is shutting down" in (task["reason"] or "")) for task in tasks]

    with make_lab() as lab:
        assert lab.run("--for-shutdown", "away", command="drain")[0] == 2
        assert lab.home.call("shutting_down") == {"jobs": 0}, "without jobs, the node goes on granting"
        try:
            lab.away.call("cordon")
            lab.run("--retries", "1", "--", "sh", "-c", JOB, "quick.notes", "exit", command="submit")
            lab.run("--grace", "1h", "--", "sh", "-c", JOB, "endless.notes", ":", command="submit")
            eventually(lambda: len(notes()) == 2, "the starts")
            lab.away.call("uncordon")

            unit = lab.start("--for-shutdown", command="drain")
            eventually(lambda: states() == [("waiting", True), ("running", False)], "a retry that waits")
            for asker, node in ((lab.home, "away"), (lab.away, "home")):
                answer = asker.call("claim", {"claim_id": "late", "node": node, "cpus": 1})
                assert answer["reason"] == "home is shutting down"
            assert unit.poll() is None

            unit.terminate()
            eventually(lambda: unit.poll() == 0, "the end of the command")
            eventually(lambda: states() == [("waiting", True), ("lost", True)], "the kill")
            assert notes() == {"quick": ["start", "term"], "endless": ["start", "term"]}
        finally:
            lab.home.call("shutting_down", {"kill": True})
            lab.run("--all", command="cancel")
