"""Parts of a node with methods that plan, store and apply a change in one call."""

from functools import partial

from shoal.agent.node.keys.key_manager import KeyManager
from shoal.agent.node.record.record_manager import NodeRecordManager
from shoal.agent.node.schedule import NodeSchedule


def _blocking(plan, queue="changes"):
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
    _follow_member = _blocking(KeyManager.plan_document_adoption)

    def _queue_document(self, document, member, epochs):
        super()._queue_document(document, member, epochs)
        self._follow_member(member.node_id)
