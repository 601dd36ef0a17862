import pytest
import trio
from shoal.agent.cli import entry as cli

from tests.deadlines import PATIENCE


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    """Runs each test in an empty directory, so that no command mistakes an argument for the name of a local file.

    For example, the argument "build" could otherwise match the folder that `pip install .` leaves in the repository.
    """
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def shoal(serving, socket_path, capsys):
    """Returns an async function that runs a `shoal` command in a thread, against the API of a fake agent.

    The function takes the command's arguments, and returns (exit code, standard output, standard error).
    """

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
