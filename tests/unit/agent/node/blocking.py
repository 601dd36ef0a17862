"""Subclasses of the agent's components with synchronous methods for changing their state, for unit tests.

The agent changes its state in three steps: it plans a change, writes it to disk, and applies it. These methods do all
three.
"""

from functools import partial

from shoal.agent.node.keys.key_manager import KeyManager
from shoal.agent.node.record.record_manager import NodeRecordManager
from shoal.agent.node.schedule import NodeSchedule


def _blocking(plan, queue="changes"):
    """Returns a synchronous method that plans a state change with `plan`, writes it to disk, and applies it.

    `queue` is the name of the attribute that holds the object's `ChangeQueue`.
    """

    def method(self, *args, **keywords):
        return getattr(self, queue).execute_blocking(partial(plan, self, *args, **keywords))

    return method


class BlockingSchedule(NodeSchedule):
    change = _blocking(NodeSchedule.plan_change)


class BlockingRecord(NodeRecordManager):
    set_labels = _blocking(NodeRecordManager.plan_set_labels, "label_changes")
    unset_labels = _blocking(NodeRecordManager.plan_unset_labels, "label_changes")


class BlockingKeys(KeyManager):
    install = _blocking(KeyManager.plan_install_key)
    rotate = _blocking(KeyManager.plan_rotate_key)
    use = _blocking(KeyManager.plan_use_key)
    remove = _blocking(KeyManager.plan_remove_key)
    _adopt_keys_of_member = _blocking(KeyManager.plan_document_adoption)

    def _queue_document(self, document, member, epochs):
        """Processes a key list that another node has gossiped at once, instead of leaving it for a background task."""
        super()._queue_document(document, member, epochs)
        self._adopt_keys_of_member(member.node_id)
