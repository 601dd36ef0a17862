"""A task that an older release has pickled."""

import pickle

from shoal.placement import Task


def test_missing_fields_get_their_defaults():
    older = Task(description="train")
    del vars(older)["waking"]
    assert pickle.loads(pickle.dumps(older)) == Task(description="train")
