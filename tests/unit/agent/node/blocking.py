"""Subclasses of the agent's components with synchronous methods for changing their state, for unit tests.

The agent changes its state in three steps: it plans a change, writes it to disk, and applies it. These methods do all
three.
"""

from functools import partial

from shoal.agent.node.keys.key_manager import KeyManager
from shoal.agent.node.record.record_manager import NodeRecordManager
from shoal.agent.node.schedule import NodeSchedule


def _make_blocking_method(plan, queue_attribute="changes"):
    """Returns a synchronous method that plans a state change with `plan`, writes it to disk, and applies it.

    `queue_attribute` names the attribute that holds the object's queue of pending changes.
    """

    def method(self, *args, **keywords):
        return getattr(self, queue_attribute).execute_blocking(partial(plan, self, *args, **keywords))

    return method


class BlockingSchedule(NodeSchedule):
    change = _make_blocking_method(NodeSchedule.plan_change)


class BlockingRecord(NodeRecordManager):
    set_labels = _make_blocking_method(NodeRecordManager.plan_set_labels, "label_changes")
    unset_labels = _make_blocking_method(NodeRecordManager.plan_unset_labels, "label_changes")


class BlockingKeys(KeyManager):
    install = _make_blocking_method(KeyManager.plan_install_key)
    rotate = _make_blocking_method(KeyManager.plan_rotate_key)
    use = _make_blocking_method(KeyManager.plan_use_key)
    remove = _make_blocking_method(KeyManager.plan_remove_key)
    _adopt_keys_of_member = _make_blocking_method(KeyManager.plan_document_adoption)

    def _queue_received_key_document(self, document, member, epochs):
        """Immediately processes a list of encryption keys that another node has gossiped.

        The base class would leave the list for a background task.
        """
        super()._queue_received_key_document(document, member, epochs)
        self._adopt_keys_of_member(member.node_id)
