"""A row in the table of features is all that the queue needs to know of a new job option."""

import subprocess
import sys

# The message types are made at import, so the row is added in a new process.
PROGRAM = """
from shoal.capabilities.record.release_features import FEATURES
FEATURES["lost_after"] = ("99.1.0", "--lost-after")
from shoal.agent.jobs.model.options import OPTIONS
OPTIONS["lost_after"].feature = "lost_after"

from shoal.agent.jobs import submitting
from shoal.agent.jobs.model.plain import message_from_map
from shoal.agent.jobs.model.spec import JobSpec, JobTerms
from shoal.agent.jobs.queue.batch import BatchJob
from shoal.agent.jobs.queue.client_messages import SubmitBatch

class Queue:
    def call(self, request):
        print(request.to_map()["kind"], isinstance(message_from_map(request.to_map()), SubmitBatch))
        return {"id": 1}

spec = JobSpec(arguments=[b"true"], directory=b"/", variables={}, request={}, terms=JobTerms())
for batch in (BatchJob(spec=spec), BatchJob(spec=spec, lost_after_s=5.0)):
    submitting._send_submission(Queue(), batch, [0])
"""


def test_job_with_a_feature_of_a_new_release_is_submitted_with_a_type_of_that_release():
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    assert printed.splitlines() == ["submit True", "submit-99.1 True"]
