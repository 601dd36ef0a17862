"""A moved class is pickled under its former module, by every pickler and whichever module is imported first."""

import subprocess
import sys

import pytest

from tests.deadlines import PATIENCE

MOVED = [
    ("shoal.capabilities.engines.state", "shoal.capabilities.values.engines", "Engines"),
    ("shoal.capabilities.engines.model_shape", "shoal.capabilities.values.model_shape", "ModelShape"),
    ("shoal.placement.inputs.agent_situation", "shoal.placement.border.agent_situation", "AgentSituation"),
    ("shoal.placement.inputs.client_nodes", "shoal.placement.border.client_nodes", "SummaryRecord"),
]
# cloudpickle comes first, because pickle imports the former module, which would hide that nothing else does.
PROGRAM = """
import cloudpickle, importlib, inspect, pickle, sys
first, former, name = sys.argv[1:]
kind = getattr(importlib.import_module(first), name)
package, _, module = former.rpartition(".")
assert getattr(getattr(importlib.import_module(package), module), name) is kind  # as dill looks for it
assert f"class {name}" in inspect.getsource(kind)
for pickler in cloudpickle, pickle:
    pickled = pickler.dumps(kind, 0)
    assert pickled.startswith(f"c{former}\\n{name}\\n".encode()), pickled[:80]
    assert pickle.loads(pickled) is kind
"""


@pytest.mark.parametrize("first", ["present", "former"])
@pytest.mark.parametrize(("present", "former", "name"), MOVED, ids=[name for _, _, name in MOVED])
def test_a_moved_class_is_pickled_under_its_former_module_name(present, former, name, first):
    command = [sys.executable, "-c", PROGRAM, {"present": present, "former": former}[first], former, name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_encode_and_decode_are_still_importable_from_the_client_frames_module():
    from shoal.agent.client.frames import decode, encode

    assert decode(encode({"call": "hello"}, 100)[4:]) == {"call": "hello"}
