from shoal.agent.node.claims.claim import Claim
from shoal.agent.node.claims.gpu_idleness import GpuIdleTracker
from shoal.agent.node.gpus import GpuDevice
from shoal.capabilities.gpu_check import Condition
from shoal.capabilities.values.devices import DeviceGroup


def gpu(percent):
    return GpuDevice(0, DeviceGroup(kind="gpu"), condition=Condition(utilisation=percent))


def test_gpu_idle_time_counts_from_its_last_activity_or_from_the_grant():
    idleness = GpuIdleTracker()
    claims = [Claim(claim_id="a", holder="n", uid=0, fence=1, ttl=60, expires_at=999, granted_at=100, gpus=[0])]
    seen = []
    for now, percent in ((0, 0), (130, 2), (140, 90), (150, 0), (200, 0), (210, None)):
        idleness.observe([gpu(percent)], now)
        seen.append(idleness.claimed_idle_seconds(gpu(percent), claims if now >= 100 else [], now))
    assert seen == [None, 30, None, 0, 50, None]
