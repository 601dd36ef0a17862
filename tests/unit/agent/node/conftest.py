"""A fixture for tests that write files directly into an agent's state directory."""

import os

import pytest


@pytest.fixture(autouse=True)
def files_of_this_user_alone():
    """Sets the umask so that new files are private to the user, like the state files that the agent writes.

    Otherwise the agent would report wrong permissions whenever it loads a file that a test has written.
    """
    before = os.umask(0o077)
    yield
    os.umask(before)
