import pytest

from tests.unit.agent.jobs.sending.rig import make_project


@pytest.fixture
def project(tmp_path, monkeypatch):
    return make_project(tmp_path, monkeypatch)
