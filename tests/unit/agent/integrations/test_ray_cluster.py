"""What a Ray node is told of its claim."""

import pytest
from shoal.agent.integrations.ray_cluster import _resource_flags_for_claim


@pytest.mark.parametrize(("cpus", "gpus", "for_ray"), [(6, [0], 6), (0.5, [0, 1], 1), (0, [2, 3], 2), (0, [], 1)])
def test_ray_never_gets_all_cpus_of_the_node(cpus, gpus, for_ray):
    flags = _resource_flags_for_claim({"cpus": cpus, "gpus": gpus, "memory_mb": 0})
    assert flags == [f"--num-gpus={len(gpus)}", f"--num-cpus={for_ray}"]
