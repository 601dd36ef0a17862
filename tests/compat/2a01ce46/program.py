"""A program written against 2a01ce46. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import os
import sys
import tempfile
import time
from pathlib import Path
from urllib.request import urlopen

from shoal.agent import Client, open_proxy, supervise
from shoal.capabilities import MinInt, NodeCapabilities, PlacementConstraint, PlacementRequirement
from shoal.placement import NodeRecord, TaskRequirements, View, find_suitable_nodes

SERVER = [sys.executable, "-Sm", "http.server", "--bind", "127.0.0.1", "{port}"]
HERE = {"socket_path": sys.argv[1]}

capabilities = NodeCapabilities({"arch": "amd64"}).set("gpu_vram_mb", 24576)
wanted = PlacementRequirement().equals("arch", "x86_64").min_int("gpu_vram_mb", 8000)
view = View.of([NodeRecord(node_id="box", capabilities=capabilities)])
assert [node.node_id for node in find_suitable_nodes(view, wanted, now=0.0).nodes] == ["box"]
assert isinstance(MinInt("ram_mb", 1), PlacementConstraint)
assert TaskRequirements(min_free_ram_mb=1024).min_free_ram_mb == 1024

with Client(sys.argv[1]) as shoal, tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
    os.environ["XDG_STATE_HOME"] = home  # the queue ends with its directory
    Path(home, "answer").write_text("42")
    with shoal.supervise("site", count=1, command=SERVER, cwd=home, gpus=1, health="/") as supervisor:
        supervisor.wait()
        (service,) = shoal.services("site")["services"]
        assert service["ready"] == 1
        assert not service.get("old_standbys")
    with open_proxy("site", listen=0, **HERE) as proxy, urlopen(f"{proxy.url}/answer", timeout=30) as answer:
        assert answer.read() == b"42"
    with supervise("site", count=0, **HERE):
        pass
    while shoal.claims():
        time.sleep(0.1)
