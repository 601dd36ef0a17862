import pytest
import trio
from shoal.agent.cli import entry as cli

from tests.deadlines import PATIENCE


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    """Commands take a word for a file if it exists, and `pip install .` leaves a folder `build` in the clone."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def shoal(serving, socket_path, capsys):
    """Runs a command line in a thread. Returns (exit code, standard output, standard error)."""

    async def shoal(*arguments):
        def run():
            try:
                return cli.main(["--socket", socket_path, *arguments])
            except SystemExit as end:
                return end.code

        with trio.fail_after(PATIENCE):
            code = await trio.to_thread.run_sync(run)
        return code, *capsys.readouterr()

    return shoal
