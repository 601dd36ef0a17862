"""The sent files that each release stored (see `sent_files.py`) reach their jobs, and waiting results come home."""

import pytest
import scene
import sent_files
import stored_jobs
from releases import TODAY, since


@pytest.mark.parametrize("release", since(0, 19))
def test_stored_jobs_get_their_snapshots_and_earlier_results(agents, directory, release):
    agent = scene.make(agents, directory, "sender", TODAY, scene.PLAIN).start().ready()
    with stored_jobs.new_home() as home:
        sent_files.install(release, agent, home)
        stored_jobs.shoal(TODAY, agent, home, "wait", "--job", "3,4")
        stored_jobs.shoal(TODAY, agent, home, "retry", "2")
        stored_jobs.shoal(TODAY, agent, home, "wait", "--job", "2")
        assert {file.name: file.read_text() for file in (home / "out").iterdir()} == {
            "first": "2\n",
            "stale": "1\n",  # a job of 0.19.0 deletes nothing at home
            "checkpoint": "half\n",
            "resumed": "half\nas sent\n",
            "away": "1\nas sent\n",
            "last": "1\n1\nas sent\nas sent\n",
        }
        assert (home / "data/text").read_text() == "edited since\n"
