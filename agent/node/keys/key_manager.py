"""Manages this agent's gossip encryption keys: loads them, changes them at run time, and keeps all nodes in step.

**Source.** At startup the keys come from the key file or the systemd credential. A key ring that was changed at run
time is stored in the state directory, and takes priority. The other keys in the file still decrypt, unless they were
removed. If an operator has changed the file since the last start, the file takes priority until this node receives the
cluster's key ring.

**Distribution.** An operator changes the key ring on one node. That node gossips a key document, which is a versioned
list of the keys, and all nodes adopt the latest document (see `document.py`). The document is encrypted with the
current key, so an attacker who has the current key can read the new key. After a leak, install the new key on each
machine (`keys install --here`, or the key file). Then `keys rotate --to ID` sends only the key's id.

**No node is cut off.** A key is used for encryption only when all living members can decrypt with it. An old key is
removed only when every member, even a dead member, has the key that is now in use. So a node that was down can rejoin
while its old key is still installed.

`daemon/parts` creates the `KeyManager`; `cluster/node_observer` and `api/calls/keys` use it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import attrs
import trio

from ....capabilities.support.phrases import join_truncated, short_id
from ....gossip.values.errors import KeyRefused
from ....gossip.values.member import Member
from ....gossip.wire.keyring import KeyRing, key_id, parse_key
from ....gossip.wire.seal import Seal
from ...errors import Refused
from ...log import Log
from ..state.change_queue import ChangeQueue, PlannedChange
from ..state.directory import StateDirectory
from .authority import (
    KeyDocumentVerdict,
    adopt_key_document,
    document_verifiable_by_new_nodes,
    highest_trust_level_of_signing_keys,
    is_recent_past_epoch,
    judge_key_document,
    next_epoch,
    sign_and_adopt_document,
)
from .coverage import ClusterKeyStatus, KeyInstallationStatus, count_nodes_per_key
from .document import MAX_REMOVED_KEYS, DocumentVersion, KeyDocument, KeyReport
from .reports import MemberKeyReports
from .store import StoredKeys, load_initial_keys, ring_with_extra_keys, warn_if_keys_exposed

log: Log = Log("shoal.agent")


# The grace period, in seconds, during which a removed encryption key still works. It gives gossip time to tell all
# peers of the removal, even with the slow `wan` profile. Until then, a peer that sends with the old key gets its reply
# in that key.
REMOVED_KEY_GRACE_SECONDS = 10.0
# The minimum interval, in seconds, between two checks of whether this node should gossip the cluster's key list. Only
# one node does so at a time, and the choice changes only when the members change.
REPORT_REFRESH_SECONDS = 1.0
# The maximum number of refused key lists that a node remembers in order to log each only once. The limit keeps an
# attacker from filling the memory.
_MAX_REFUSED_DOCUMENTS = 64
# Maximum number of node names in one error message, so that the message stays readable.
_MAX_NAMES_IN_MESSAGE = 8


class KeyManager:
    """Holds this node's gossip encryption keys, and applies changes to them. Use it only in trio's thread.

    This class and the gossip node depend on each other. Construct this class first, pass its cipher (`seal`) to the
    gossip node, and then call `connect`.

    Each `plan_` method validates a change, and may raise Refused. Pass the method to `changes.execute` to carry the
    change out. A new key is used and announced only after it has been written to disk.
    """

    def __init__(self, file_ring: KeyRing, cluster: str, rng: Any, *, state: StateDirectory | None) -> None:
        """Loads the keys from the key file (`file_ring`) and the state directory, and creates the gossip cipher."""
        self._file_ring = file_ring
        self._state = state

        # The agent replaces these two callbacks after construction.
        self.name_of: Callable[[str], str] = short_id
        """Converts a node id in hex to the node's name, for error messages."""
        self.on_switch: Callable[[], None] = lambda: None
        """Called when this node begins to encrypt with a different key."""

        # These attributes track the key changes that are pending or were refused.
        self.changes: ChangeQueue = ChangeQueue()
        """Serializes all key changes, whether they come from an operator's command or from another node."""
        self._queued_documents: dict[bytes, tuple[KeyDocument, Sequence[int]]] = {}
        """The gossiped key lists that this node has yet to adopt or refuse, by the sender's node id.

        Each value is (key list, the version numbers that this node considered plausible when the list arrived).
        """
        self.refused_documents: dict[tuple[bytes, DocumentVersion], str] = {}
        """Why each gossiped key list was refused, by (sender's node id, list version). `shoal doctor` shows this."""

        # Each of these events wakes one background task.
        self._document_queued = trio.Event()
        self._carrier_check_requested = trio.Event()
        self._key_removed = trio.Event()

        # These attributes hold the keys themselves.
        self._keys_in_grace_period: tuple[bytes, ...] = ()
        """Removed keys that are still accepted for decryption during their grace period."""
        self._stored, ring = load_initial_keys(file_ring, state)
        self._desired_ring = ring
        """The keys that this node should have. Removed keys are excluded, even during their grace period."""
        self.seal: Seal = Seal(ring, cluster, rng)
        """The cipher that encrypts and decrypts gossip packets."""
        self._exposed_ids_at_start = warn_if_keys_exposed(state, ring)

    def connect(
        self,
        *,
        local_node_id: Callable[[], bytes],
        members: Callable[[], Iterable[Member]],
        publish: Callable[[bytes], None],
    ) -> None:
        """Connects the key manager to the gossip node, through three callbacks.

        `local_node_id` returns this node's id, and `members` returns all members. `publish` gossips the encoded list of
        this node's key ids.
        """
        self._local_node_id = local_node_id
        self._publish = publish
        self.reports: MemberKeyReports = MemberKeyReports(members)

    @property
    def ring(self) -> KeyRing:
        """The active key ring, including removed keys that are still in their grace period."""
        return self.seal.ring

    @property
    def key_file_ids(self) -> tuple[str, ...]:
        """The ids of the keys that were in the key file when the agent started."""
        return self._file_ring.ids

    @property
    def exposed_key_ids(self) -> tuple[str, ...]:
        """The ids of the active keys that other local users could read from disk when the agent started."""
        return tuple(key for key in self._exposed_ids_at_start if key in self.ring.ids)

    @property
    def _locally_installed_keys(self) -> tuple[bytes, ...]:
        """The keys that an operator put on this machine, through the key file or `shoal keys install --here`."""
        return (*self._file_ring.keys, *self._stored.own)

    def key_ids_for_pinging_absent_node(self, last_known_ids: Sequence[str]) -> list[str]:
        """Returns the ids of the encryption keys with which to ping a node that is down.

        `last_known_ids` names the keys that the node had when it was last seen. The result is those of them that are
        still current. If a key rotation has replaced them all, the result is the current encryption key, which the node
        needs anyway in order to rejoin.
        """
        # Leave out any key that is neither in the cluster's key list nor in the key file. A key that an operator
        # has deleted from the file still decrypts, but it may belong to another cluster.
        current_ids = {*self._stored.document.ids, *self._file_ring.ids}
        shared_ids = [id_ for id_ in self._desired_ring.ids if id_ in last_known_ids and id_ in current_ids]
        return shared_ids or [self._desired_ring.in_use]

    def publish_key_report(self) -> None:
        """Gossips the ids of this node's encryption keys, unless nothing has changed since the last call.

        One node is chosen to gossip the cluster-wide list of keys. If that is this node, the message includes the list.
        """
        document = self._stored.document
        is_carrier = (
            bool(document.epoch)
            and self.reports.choose_document_sender(document, self._local_node_id()) == self._local_node_id()
        )
        carried = document_verifiable_by_new_nodes(self._stored, self.ring) if is_carrier else None
        self._publish(KeyReport(order=document.order, ids=self.ring.ids, document=carried).encode())

    def handle_key_report(self, member: Member) -> None:
        """Handles a member's newly gossiped key ids. If the cluster's key list is attached, queues it for checking."""
        if (document := self.reports.handle_key_report(member)) is not None and member.node_id != self._local_node_id():
            self._queue_received_key_document(document, member, self.reports.trusted_epochs())
        self.schedule_key_report_refresh()

    def recheck_refused_documents(self) -> None:
        """Re-examines the gossiped key lists that this newly joined node refused for an implausible version number.

        For example, a new node refuses version 500 at first, because it may be forged. Once its peers have reported
        version 500 for long enough, the node accepts the list. Does nothing after this node has adopted a key list.
        """
        if self.refused_documents and not self._stored.document.epoch:
            epochs = self.reports.trusted_epochs(count_as_check=True)
            for document, member in self.reports.documents_with_senders():
                if self.refused_documents.get((member.node_id, document.order)) == KeyDocumentVerdict.FAR.value:
                    self._queue_received_key_document(document, member, epochs)
                    # Keep polling while the list is refused. Its version number becomes trusted only after peers have
                    # reported it in many polls in a row.
                    self.schedule_key_report_refresh()

    def _queue_received_key_document(
        self, document: KeyDocument, member: Member, trusted_epochs: Sequence[int]
    ) -> None:
        """Queues a list of cluster keys that a member has gossiped, to be adopted or refused later.

        The list is not checked at once, because a key that is just being installed may be needed to verify its
        signature.
        """
        self._queued_documents[member.node_id] = (document, trusted_epochs)
        self._document_queued.set()

    @trio.lowlevel.enable_ki_protection
    async def run_document_adoption(self) -> None:
        """Runs until cancelled, and adopts or refuses the key lists that other members gossip."""
        while True:
            await self._document_queued.wait()
            self._document_queued = trio.Event()
            await self.adopt_or_refuse_queued_documents()

    async def adopt_or_refuse_queued_documents(self) -> None:
        """Adopts or refuses each key list that has been received from other members so far."""
        for member_id in list(self._queued_documents):
            await self.changes.execute(partial(self.plan_document_adoption, member_id))

    def plan_document_adoption(self, member_id: bytes) -> PlannedChange[None]:
        """Checks the key list (document) that a member has gossiped, and plans to adopt the list if it is accepted.

        If the list is refused, the planned change only logs the refusal, once per list.
        """
        # Do nothing if a concurrent call of `adopt_or_refuse_queued_documents` has already handled this member's list.
        if member_id not in self._queued_documents:
            return PlannedChange(apply=lambda: None)
        document, trusted_epochs = self._queued_documents.pop(member_id)
        known_keys = (*self._desired_ring.keys, *self._locally_installed_keys, *self._keys_in_grace_period)
        verdict = judge_key_document(document, self._stored, known_keys, trusted_epochs)
        if verdict is not KeyDocumentVerdict.FOLLOW:
            return PlannedChange(apply=partial(self._log_refused_key_list_once, document, member_id, verdict))

        proof_rank = highest_trust_level_of_signing_keys(document, self._stored, known_keys) or 0
        new_state = adopt_key_document(document, self._stored, proof_rank)
        store = None if self._state is None else partial(new_state.save_or_queue, self._state)
        return PlannedChange(store=store, apply=partial(self._switch_to_keys_received_by_gossip, new_state))

    def _log_refused_key_list_once(self, document: KeyDocument, member_id: bytes, verdict: KeyDocumentVerdict) -> None:
        """Logs and remembers that this node refused the list of cluster keys (`document`) that a member has gossiped.

        Each refusal is logged once. A list that is merely outdated or already known does not count as refused.
        """
        if not verdict.is_refusal:
            return
        sender_and_version = (member_id, document.order)
        if sender_and_version in self.refused_documents:
            return
        self.refused_documents[sender_and_version] = verdict.value
        if len(self.refused_documents) > _MAX_REFUSED_DOCUMENTS:
            oldest = next(iter(self.refused_documents))
            del self.refused_documents[oldest]
        log.warning("keys.document_refused", member=member_id.hex(), epoch=document.epoch, reason=verdict.value)
        # Wake the task that rechecks refused lists, because it may have run just before this refusal was recorded.
        self.schedule_key_report_refresh()

    def schedule_key_report_refresh(self) -> None:
        """Wakes the background task that checks whether this node should gossip the cluster's key list.

        Call this after the members have changed.
        """
        self._carrier_check_requested.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Keeps the gossiped ids of this node's keys up to date, and rechecks refused key lists, until cancelled.

        Each round waits for a call of `schedule_key_report_refresh`.
        """
        while True:
            await self._carrier_check_requested.wait()
            self._carrier_check_requested = trio.Event()
            self.recheck_refused_documents()
            self._tell_cipher_which_peers_have_current_key()
            self.publish_key_report()
            await trio.sleep(REPORT_REFRESH_SECONDS)

    @trio.lowlevel.enable_ki_protection
    async def run_removed_key_expiry(self) -> None:
        """Runs until cancelled, and drops removed keys when their grace period has ended."""
        while True:
            await self._key_removed.wait()
            self._key_removed = trio.Event()
            lingering = self._keys_in_grace_period
            await trio.sleep(REMOVED_KEY_GRACE_SECONDS)
            self.drop_removed_keys(lingering)

    def drop_removed_keys(self, keys: Iterable[bytes] | None = None) -> None:
        """Ends the grace period of the given removed keys, or by default of all removed keys."""
        dropped_keys = set(self._keys_in_grace_period if keys is None else keys)
        self._keys_in_grace_period = tuple(key for key in self._keys_in_grace_period if key not in dropped_keys)
        self._apply_keys_to_cipher()

    def _switch_to_keys_received_by_gossip(self, stored: StoredKeys) -> None:
        """Starts using the encryption keys of a gossiped key list that this node has just adopted.

        If this node had earlier refused the same list or a slightly older one, it also forgets those refusals, so that
        `shoal doctor` stops reporting them.
        """
        document = stored.document
        for member, order in list(self.refused_documents):
            if order == document.order or is_recent_past_epoch(order[0], document.epoch):
                del self.refused_documents[member, order]
        self._activate_stored_keys(stored)

    def _activate_stored_keys(self, stored: StoredKeys) -> None:
        """Makes `stored` the current key state, and starts the grace period of any keys that it removes."""
        old_ring = self._desired_ring
        self._stored = stored
        self._desired_ring = stored.document.build_key_ring(old_ring, self._locally_installed_keys, stored.removed)
        removed_keys = tuple(key for key in old_ring.keys if key not in self._desired_ring.keys)
        if stored.document.at_once:
            self._keys_in_grace_period = ()
        elif removed_keys:
            self._keys_in_grace_period = (*self._keys_in_grace_period, *removed_keys)
            self._key_removed.set()
        self._apply_keys_to_cipher()

    def _apply_keys_to_cipher(self) -> None:
        """Makes the gossip cipher (`seal`) use this node's current keys, and then announces the change.

        The cipher gets the keys that this node should have, plus recently removed keys that may still decrypt.
        """
        old_ring = self.ring
        self._end_grace_period_of_restored_keys()
        new_ring = ring_with_extra_keys(self._desired_ring, self._keys_in_grace_period)
        # Assign the key ring even if it is unchanged. As a side effect, the cipher forgets which peers were using an
        # old key.
        self.seal.ring = new_ring
        self._tell_cipher_which_peers_have_current_key()
        self._announce_key_change(old_ring, new_ring)

    def _end_grace_period_of_restored_keys(self) -> None:
        """Takes a key off the list of recently removed keys if the key has been installed again."""
        self._keys_in_grace_period = tuple(
            key for key in self._keys_in_grace_period if key not in self._desired_ring.keys
        )

    def _announce_key_change(self, old_ring: KeyRing, ring: KeyRing) -> None:
        """Logs any change of keys, and gossips their ids. Calls `on_switch` if the key for encrypting has changed."""
        if ring.in_use != old_ring.in_use:
            self.on_switch()
        if ring != old_ring:
            log.info("keys.changed", in_use=ring.in_use, installed=", ".join(ring.ids), was=", ".join(old_ring.ids))
        self.publish_key_report()

    def _tell_cipher_which_peers_have_current_key(self) -> None:
        """Tells the gossip cipher which peers have the current encryption key, so that it uses no older key with them.

        If this node has only one key, the cipher has no choice to make, and is given an empty set.
        """
        ring = self.ring
        self.seal.holders = frozenset() if len(ring.keys) == 1 else self.reports.addresses_with_key(ring.in_use)

    def key_distribution(self) -> ClusterKeyStatus:
        """Returns which members have which encryption keys, as far as this node knows.

        Nodes that have left count like dead nodes, because they may come back with their old keys, for example after a
        reboot.
        """
        ring = self.ring
        living, absent = self.reports.key_ids_of_living_and_absent_nodes(self._local_node_id(), ring.ids)

        # Report a key rotation as running until its new key is the only key left on all nodes.
        target_id = self._stored.document.target
        has_rotation_ended = all(
            id_ == target_id for key_ids in (*living.values(), *absent.values()) for id_ in key_ids
        )
        running_target_id = "" if has_rotation_ended else target_id

        coverage = count_nodes_per_key(ring, living, absent, target=running_target_id, stored=self._state is not None)
        keys = tuple(
            attrs.evolve(key, removed=self._stored.is_key_removed_cluster_wide(key.id)) for key in coverage.keys
        )
        return attrs.evolve(coverage, keys=keys)

    def plan_install_key(self, key_text: str, *, everywhere: bool = True) -> PlannedChange[str]:
        """Validates a new decryption key, and returns a pending change that installs the key and yields its id.

        With `everywhere`, the key is gossiped to all nodes. Otherwise it is installed only on this node.
        """
        key = _call_converting_key_errors(parse_key, key_text)
        new_key_id = key_id(key)

        # Refuse to reinstall a key that has been removed, except for a local install of a key that this node never had.
        # Without the exception, an attacker could block a new key that an operator is installing node by node, by
        # gossiping the key's removal.
        has_had_key = new_key_id in {*self._stored.file, *self._stored.ranks}
        if everywhere or has_had_key:
            self._refuse_if_key_was_removed(key)

        if everywhere:
            ring = _call_converting_key_errors(self._desired_ring.install, key)
            is_already_gossiped = key in self._stored.document.carried
            if not is_already_gossiped:
                return self._plan_store_and_activate_keys(
                    self._create_next_signed_key_list(ring, key_to_send=key), new_key_id
                )
        elif key not in self._desired_ring.keys:
            return self._plan_install_on_this_node(key)
        # The key is already installed, so nothing changes.
        return PlannedChange(apply=lambda: new_key_id)

    def _plan_install_on_this_node(self, key: bytes) -> PlannedChange[str]:
        """Plans to install a key on this node only, as its most trusted key. The plan's result is the key's id."""
        stored = self._stored
        new_key_id = key_id(key)
        own_keys = (*(other for other in stored.own if key_id(other) not in stored.removed), key)
        # Check that the keys on this machine fit into one key ring; `KeyRing.of` raises if not. Leave out the keys
        # received by gossip, because a full ring drops those first.
        _call_converting_key_errors(KeyRing.of, [*dict.fromkeys((*self._file_ring.keys, *own_keys))])

        ranks = {**stored.ranks, new_key_id: stored.rank_above_all_keys()}
        removed_ids = tuple(id_ for id_ in stored.removed if id_ != new_key_id)
        new_state = attrs.evolve(stored, own=own_keys, ranks=ranks, removed=removed_ids)
        activation = self._plan_store_and_activate_keys(new_state, new_key_id)

        def activate_and_recheck_documents() -> str:
            installed_id = activation.apply()
            # Check the members' key lists again, because the new key may authenticate a list that was refused.
            for document, member in self.reports.documents_with_senders():
                self._queue_received_key_document(document, member, self.reports.trusted_epochs())
            return installed_id

        return PlannedChange(store=activation.store, apply=activate_and_recheck_documents)

    def _refuse_if_key_was_removed(self, key: bytes) -> None:
        if key_id(key) in self._stored.removed:
            raise Refused(
                f"key {key_id(key)} was removed from this cluster, and removed keys cannot be installed again",
                hint="create a new key with shoal keys gen",
            )

    def plan_rotate_key(self, new_key_text: str | None, installed_key_id: str | None) -> PlannedChange[str]:
        """Implements `shoal keys rotate`: returns a pending change that starts or resumes a key rotation.

        The key to rotate to is either new (`new_key_text`) or already installed (`installed_key_id`). If neither is
        given, the running rotation is resumed. The change's result is the id of that key.

        Raises:
            Refused: a rotation to another key is running, or no key was given and no rotation is running.
        """
        running_target_id = self.key_distribution().target
        resume_running_rotation = PlannedChange(apply=lambda: running_target_id)
        new_key = None if new_key_text is None else _call_converting_key_errors(parse_key, new_key_text)
        requested_id = installed_key_id if new_key is None else key_id(new_key)
        if requested_id is None:
            if not running_target_id:
                raise Refused("no rotation is running", hint="give the new key: shoal keys rotate FILE")
            return resume_running_rotation

        # Allow only one rotation at a time, unless the requested key is trusted enough to override the running one.
        if not self._can_key_override_running_rotation(installed_key_id):
            if requested_id == running_target_id:
                return resume_running_rotation
            if running_target_id:
                raise Refused(
                    f"a rotation to key {running_target_id} is running",
                    hint=(
                        "finish it with shoal keys rotate; or, before the key is in use,"
                        f" cancel it with shoal keys remove {running_target_id}"
                    ),
                )
        return self._plan_start_of_key_rotation(requested_id, new_key)

    def _can_key_override_running_rotation(self, installed_key_id: str | None) -> bool:
        """Returns True if a rotation to this installed key may replace the key rotation that is already running.

        This lets an operator undo a rotation that an attacker started. The key must be more trusted than the key that
        signed the cluster's current key list. Installing a new key by hand makes it the most trusted.
        """
        return (
            installed_key_id is not None and self._stored.trust_rank_of_key(installed_key_id) > self._stored.authority
        )

    def _plan_start_of_key_rotation(self, target_id: str, new_key: bytes | None) -> PlannedChange[str]:
        """Returns a pending change that tells all nodes to start rotating to the key with the id `target_id`.

        If `new_key` is given, that secret is gossiped too. Otherwise the key must already be installed.
        """
        if new_key is None:
            # Call `use` only for its error, which it raises if the key is not installed.
            _call_converting_key_errors(self._desired_ring.use, target_id)
            new_state = self._create_next_signed_key_list(self._desired_ring, target_id=target_id)
        else:
            self._refuse_if_key_was_removed(new_key)
            ring = _call_converting_key_errors(self._desired_ring.install, new_key)
            new_state = self._create_next_signed_key_list(ring, key_to_send=new_key, target_id=target_id)
        return self._plan_store_and_activate_keys(new_state, target_id)

    def plan_use_key(self, new_key_id: str, *, force: bool = False) -> PlannedChange[None]:
        """Returns a pending change that makes all nodes encrypt with the key that has the given id.

        Raises Refused while a living member may lack that key, unless `force` is set.
        """
        ring = _call_converting_key_errors(self._desired_ring.use, new_key_id)
        if not force:
            lacking = self._installation_status_of_key(new_key_id).lacking
            self._raise_error_listing_nodes_if_any(
                lacking, f"do not have key {new_key_id} yet and would be cut off", "wait, or use --force"
            )
        if ring != self._desired_ring or self._cluster_encrypts_with_another_key(new_key_id):
            return self._plan_store_and_activate_keys(self._create_next_signed_key_list(ring), None)
        return PlannedChange(apply=lambda: None)

    def _cluster_encrypts_with_another_key(self, expected_key_id: str) -> bool:
        """Returns True if the cluster's gossiped key list says to encrypt with a key other than the given one.

        This node's own encryption key does not answer the question: if the node lacks the listed key, it uses another.
        """
        return self._stored.document.ids[:1] not in {(), (expected_key_id,)}

    def plan_remove_key(self, old_key_id: str, *, force: bool = False, now: bool = False) -> PlannedChange[None]:
        """Validates the removal of an encryption key, and returns a pending change that removes it on all nodes.

        The removed key still decrypts during a grace period, unless `now` is set.

        Raises:
            Refused: some member may lack the current encryption key, and would be cut off. `force` skips this check.
        """
        if self._is_key_only_on_other_nodes(old_key_id):
            return self._plan_gossip_of_key_removal(old_key_id, self._desired_ring, force=force, now=now)

        is_already_removed = old_key_id not in self._desired_ring.ids and old_key_id in self._stored.removed
        if is_already_removed:
            # The key has been removed before, but may still be in its grace period. With `now`, end that period.
            if now:
                return PlannedChange(apply=self.drop_removed_keys)
            return PlannedChange(apply=lambda: None)

        remaining_keys = _call_converting_key_errors(self._desired_ring.remove, old_key_id)
        return self._plan_gossip_of_key_removal(old_key_id, remaining_keys, force=force, now=now)

    def _is_key_only_on_other_nodes(self, wanted_key_id: str) -> bool:
        """Returns True if this node lacks a key that other nodes have, for example from their own key files.

        A key that has been removed from the whole cluster does not count.
        """
        return wanted_key_id not in self._desired_ring.ids and any(
            key.id == wanted_key_id and not key.removed for key in self.key_distribution().keys
        )

    def _plan_gossip_of_key_removal(
        self, old_key_id: str, remaining_keys: KeyRing, *, force: bool, now: bool
    ) -> PlannedChange[None]:
        """Returns a pending change that tells all nodes to drop a key. `now` skips the key's grace period.

        Raises Refused if a node that lacks the current encryption key would be cut off, unless `force` is set.
        """
        # Removing the new key of a running rotation is how an operator cancels the rotation. In that case, skip the
        # check that no node would be cut off.
        rotation_key_id = self._stored.document.target
        cancels_rotation = old_key_id == rotation_key_id
        if not force and not cancels_rotation:
            self._refuse_if_any_node_lacks_key(remaining_keys.in_use)

        completes_rotation = remaining_keys.ids == (rotation_key_id,)
        if cancels_rotation or completes_rotation:
            rotation_key_id = ""
        new_state = self._create_next_signed_key_list(
            remaining_keys, id_to_remove=old_key_id, target_id=rotation_key_id, skip_grace_period=now
        )
        return self._plan_store_and_activate_keys(new_state, None)

    def _refuse_if_any_node_lacks_key(self, required_key_id: str) -> None:
        """Raises Refused if a living member lacks the key, or if a node that is down or has left lacks it."""
        key = self._installation_status_of_key(required_key_id)
        self._raise_error_listing_nodes_if_any(
            key.lacking, f"do not have key {key.id} yet and would be cut off", "wait, or use --force"
        )
        hint = "start these nodes, or run shoal forget NODE for retired nodes; --force removes the key anyway"
        self._raise_error_listing_nodes_if_any(
            key.gone_lacking, f"are down or left and lack key {key.id}, so they could not come back", hint
        )

    def _installation_status_of_key(self, wanted_key_id: str) -> KeyInstallationStatus:
        return next(key_coverage for key_coverage in self.key_distribution().keys if key_coverage.id == wanted_key_id)

    def _raise_error_listing_nodes_if_any(self, node_ids: tuple[str, ...], problem: str, hint: str) -> None:
        """Raises Refused, with the names of the nodes and their problem, unless the list of nodes is empty."""
        if node_ids:
            names = join_truncated([*map(self.name_of, node_ids[:_MAX_NAMES_IN_MESSAGE])], len(node_ids))
            raise Refused(f"{len(node_ids)} of the nodes {problem}: {names}", hint=hint)

    def _create_next_signed_key_list(
        self,
        ring: KeyRing,
        *,
        key_to_send: bytes = b"",
        id_to_remove: str = "",
        target_id: str | None = None,
        skip_grace_period: bool = False,
    ) -> StoredKeys:
        """Creates and signs the next version of the cluster's key list. Returns this node's key state with that list.

        The list has the id of every key in `ring`. It includes a key's secret only for `key_to_send`, and for the keys
        whose secrets the previous list included.

        `target_id` is the id of the key to rotate to. If it is None, any running rotation continues.
        """
        previous = self._stored.document
        sent_keys = (*previous.carried, key_to_send) if key_to_send else previous.carried
        removed_ids = tuple(id_ for id_ in previous.removed if id_ not in ring.ids)
        if id_to_remove:
            removed_ids = (*removed_ids, id_to_remove)[-MAX_REMOVED_KEYS:]
        document = KeyDocument(
            epoch=next_epoch(previous.epoch),
            issuer=self._local_node_id(),
            ids=ring.ids,
            carried=tuple(key for key in dict.fromkeys(sent_keys) if key in ring.keys),
            removed=removed_ids,
            target=self.key_distribution().target if target_id is None else target_id,
            at_once=skip_grace_period,
        )
        return sign_and_adopt_document(document, self._stored, (*ring.keys, *self._desired_ring.keys))

    def _plan_store_and_activate_keys[Result](self, stored: StoredKeys, result: Result) -> PlannedChange[Result]:
        """Returns a pending change that writes the keys to disk, starts using them, and yields `result`.

        If the write fails, the change fails. That suits an operator's command. Do not use this for keys received by
        gossip, which must be adopted even if the disk is full.
        """

        def apply() -> Result:
            self._activate_stored_keys(stored)
            return result

        if self._state is None:
            return PlannedChange(apply=apply)
        return PlannedChange(store=partial(stored.save, self._state), apply=apply)


def _call_converting_key_errors(function: Callable[[Any], Any], argument: object) -> Any:
    """Calls a function with one argument, and converts the gossip library's KeyRefused to the agent's Refused."""
    try:
        return function(argument)
    except KeyRefused as error:
        raise Refused(str(error)) from None
