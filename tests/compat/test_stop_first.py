"""The claims that a `--stop-first` supervisor of each release stored (see `record.py`) open whole."""

import json
import shutil

import pytest
import scene
from releases import since
from shoal.agent.supervision.saved_claims import SavedClaimsFile


@pytest.mark.parametrize("release", since(0, 19))
def test_successor_finds_the_stored_claim(tmp_path, monkeypatch, release):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    folder = shutil.copytree(scene.HERE / release / "stop-first", tmp_path / "shoal/stop-first")
    ((_, node_id, _, address, seconds),) = json.loads(next(folder.glob("*/ledger.json")).read_text())
    ((claim, *terms),) = SavedClaimsFile("shoal", "desk", "ledger").load()
    assert (claim.claim_id, claim.node_id, claim.node, *terms) == ("old", node_id, "box", address, seconds)
