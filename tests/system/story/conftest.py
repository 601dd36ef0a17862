"""The fixture for the end-to-end tests in which a user serves a model on a few home machines (see `home_lab.py`)."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.prerequisites import program

sys.path.insert(0, str(Path(__file__).parent))


@pytest.fixture
def home_lab(login_tree, network, tmp_path):
    """Yields a function that boots a container for each given name, and returns the cluster as a `HomeLab`.

    Keywords describe each machine's simulated GPU. After the test, the fixture prints the machines' journals, and
    checks them for tracebacks and damaged state.
    """
    from home_lab import HomeLab

    if subprocess.run([program("python"), "-c", "import openai"], check=False).returncode:
        pytest.skip("needs openai")
    labs = []

    def home_lab(*names, **gpu):
        labs.append(lab := HomeLab(login_tree, network, tmp_path, names, **gpu))
        lab.power_on(*names)
        lab.desk.shoal("wait", "--members", str(len(names)))
        return lab

    yield home_lab
    for lab in labs:
        lab.power_off(*lab.names)
        journals = "".join(map(lab.journal, lab.names))
        print(journals)
        assert "shoal-proxy-chat" in journals
        assert "state.damaged" not in journals
        assert "Traceback" not in journals
