"""Adds services with a fixed number of workers to the wait queue simulation in `sim_line`.

The supervisor is a simple stand-in. It learns of each worker's exit after a delay, and then queues a job for a
replacement.
"""

from shoal.placement import NodeRecord
from shoal.placement.index.workers import build_worker_listing
from shoal.placement.nodes.runtimes import Runtime
from sim_line import Job

LOAD_SECONDS = 2.0


class Service:
    """A simulated service that keeps `count` workers running, by queueing a new job whenever a worker exits.

    `life()` returns the lifetime of each new worker in seconds. Other keyword arguments are passed to each worker's
    `Job`.
    """

    def __init__(self, lab, name, count, life=lambda: 1e9, **shape):
        self.lab, self.name, self.count, self.life, self.shape = lab, name, count, life, shape
        self.jobs, self.running = [], []
        self._publish_worker_listing()
        for _ in range(count):
            self._submit()

    def _submit(self):
        job = Job(
            "ann",
            self.life(),
            worker=self.name,
            on_start=self._handle_job_start,
            on_end=self._handle_job_end,
            **self.shape,
        )
        self.jobs.append(self.lab.submit(job))

    def _handle_job_start(self, job):
        self.running.append(job)
        self.lab.after(LOAD_SECONDS, self._mark_worker_ready, *job.claims[0])
        self._publish_worker_listing()

    def _mark_worker_ready(self, node, claim):
        if node.ledger.is_active(claim):
            node.ledger.record_worker(node.ledger.get(claim.claim_id), self.name, self.lab.now)
            node.refresh()

    def _handle_job_end(self, job):
        self.running.remove(job)
        self.lab.after(self.lab.gossip + self.lab.chance.uniform(0, 1), self._submit)
        self._publish_worker_listing()

    def _publish_worker_listing(self):
        about = {"name": self.name, "handle": "-", "user": "ann"}
        workers = tuple(Runtime(**about, instance=job.name, claim_id=job.claims[0][1].claim_id) for job in self.running)
        supervisor = Runtime(**about, instance="s", labels={"count": self.count})
        listing = build_worker_listing(
            [NodeRecord(node_id="", runtimes=workers, supervisors=(supervisor,))], self.name, 0.0
        )
        self.lab.after(self.lab.gossip, self.lab.listings.__setitem__, self.name, listing)
