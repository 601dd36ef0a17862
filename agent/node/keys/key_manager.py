"""The keys of this agent: their source, their changes at run time, and how all nodes follow.

**Source.** At the start the keys come from the key file, or the systemd credential. A ring changed at run time is
stored in the state directory, and has priority. Other keys in the file still decrypt, unless they were removed. A file
that an operator changed since the last start has priority, until this node hears the ring of the cluster.

**Distribution.** An operator changes the ring on one node. The document is sent as a gossip section, encrypted with the
current key, and all nodes follow the latest document (see `document`). So an attacker with that key can read the new
key. After a leak, install the new key on each machine (`keys install --here`, or the key file). Then `keys rotate --to
ID` sends only its id.

**No node is cut off.** A key is used only when all living members can decrypt with it. A key is removed only when
every member, even a dead one, has the key in use. So a node that was down can rejoin while its old key is installed.

`daemon/parts` creates it; `cluster/node_observer` and `api/calls/keys` use it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar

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
    DocumentVerdict,
    add_proofs,
    adopt_document,
    document_for_new_nodes,
    is_recent_past_epoch,
    judge_document,
    next_epoch,
    rank_of_proof,
)
from .coverage import KeyCoverage, RingCoverage, count_ring_coverage
from .document import MAX_REMOVED, DocumentOrder, KeyDocument, KeyReport
from .reports import MemberKeyReports
from .store import StoredKeys, load_initial_keys, ring_with_extra_keys, warn_if_exposed

log: Log = Log("shoal.agent")

_Result = TypeVar("_Result")

# Grace period in seconds after a key is removed. This node still decrypts with the key and answers its recent users, so
# that gossip can bring them the removal, also with the `wan` profile.
LINGER_SECONDS = 10.0
# Seconds between two checks of which node sends the document. This changes only with the members.
CARRIER_SECONDS = 1.0
# Limit of refused documents that are remembered to log each once. An attacker could otherwise fill the memory.
_MAX_REFUSED = 64
# Limit of node names in one message, so that it stays readable.
_MAX_NAMES = 8


class KeyManager:
    """The active key ring, and its changes. Everything runs in trio's thread.

    The node needs `seal` before it can spread the keys. So construct this first, then the node, then call `connect`.
    The `plan_` methods are for `changes`, and may raise Refused. A key is used and reported only once it is stored.
    """

    def __init__(self, file: KeyRing, cluster: str, rng: Any, *, state: StateDirectory | None) -> None:
        self._file = file
        self._state = state
        self.refused_documents: dict[tuple[bytes, DocumentOrder], str] = {}
        """Refused documents by member and order, with the reason, for the doctor."""
        self.name_of: Callable[[str], str] = short_id
        """Returns the name of a node by its id in hex, for messages."""
        self.on_switch: Callable[[], None] = lambda: None
        """Is called when this node begins to encrypt with another key."""
        self.changes: ChangeQueue = ChangeQueue()
        """Orders the commands of operators and the documents of other nodes."""
        self._heard: dict[bytes, tuple[KeyDocument, Sequence[int]]] = {}
        """The latest document of each member that is not judged yet, with the epochs trusted when it was heard."""
        self._has_heard = trio.Event()
        self._wake = trio.Event()
        self._removals = trio.Event()
        self._lingering: tuple[bytes, ...] = ()
        self._stored, ring = load_initial_keys(file, state)
        self._wanted = ring
        self.seal: Seal = Seal(ring, cluster, rng)
        self._exposed = warn_if_exposed(state, ring)

    def connect(
        self, *, here: Callable[[], bytes], members: Callable[[], Iterable[Member]], publish: Callable[[bytes], None]
    ) -> None:
        """Sets the gossip callbacks: `here` returns this node's id, `members` all members; `publish` sends a report."""
        self._here = here
        self._publish = publish
        self.reports: MemberKeyReports = MemberKeyReports(members)

    @property
    def ring(self) -> KeyRing:
        """The active ring, including recently removed keys."""
        return self.seal.ring

    @property
    def file_ids(self) -> tuple[str, ...]:
        """Ids of the keys in the key file at the start."""
        return self._file.ids

    @property
    def exposed_key_ids(self) -> tuple[str, ...]:
        """Ids of the current keys that other users could read in the state directory at the start."""
        return tuple(key for key in self._exposed if key in self.ring.ids)

    @property
    def _local_keys(self) -> tuple[bytes, ...]:
        return (*self._file.keys, *self._stored.own)

    def key_ids_for_absent_node(self, last_known_ids: Sequence[str]) -> list[str]:
        """Returns the ids of the keys with which to ping an absent node whose keys were `last_known_ids`.

        A node that has missed a rotation is pinged with the key in use, which it needs in order to return.
        """
        # A key that an operator has replaced in the file still decrypts, but may be another cluster's.
        current = {*self._stored.document.ids, *self._file.ids}
        return [key for key in self._wanted.ids if key in last_known_ids and key in current] or [self._wanted.in_use]

    def publish_report(self) -> None:
        """Publishes this node's key report. Does nothing if it has not changed."""
        document = self._stored.document
        is_carrier = bool(document.epoch) and self.reports.document_carrier_id(document, self._here()) == self._here()
        carried = document_for_new_nodes(self._stored, self.ring) if is_carrier else None
        self._publish(KeyReport(order=document.order, ids=self.ring.ids, document=carried).encode())

    def on_report(self, member: Member) -> None:
        """Handles a new keys section of a member. Its document is left to `process_queued_documents`."""
        if (document := self.reports.on_report(member)) is not None and member.node_id != self._here():
            self._queue_document(document, member, self.reports.trusted_epochs())
        self.schedule_carrier_check()

    def recheck_refused_documents(self) -> None:
        """Rechecks documents that were refused for a distant epoch, because peers may have confirmed that epoch."""
        if self.refused_documents and not self._stored.document.epoch:
            epochs = self.reports.trusted_epochs(is_check=True)
            for document, member in self.reports.documents():
                if self.refused_documents.get((member.node_id, document.order)) == DocumentVerdict.FAR.value:
                    self._queue_document(document, member, epochs)
                    self.schedule_carrier_check()  # for the next check

    def _queue_document(self, document: KeyDocument, member: Member, epochs: Sequence[int]) -> None:
        """Queues a member's document. It is judged in its turn, because a change under way can alter the verdict."""
        self._heard[member.node_id] = (document, epochs)
        self._has_heard.set()

    @trio.lowlevel.enable_ki_protection
    async def run_document_adoption(self) -> None:
        while True:
            await self._has_heard.wait()
            self._has_heard = trio.Event()
            await self.process_queued_documents()

    async def process_queued_documents(self) -> None:
        """Follows or refuses the documents that were heard so far."""
        for member_id in list(self._heard):
            await self.changes.execute(partial(self.plan_adoption, member_id))

    def plan_adoption(self, member_id: bytes) -> PlannedChange[None]:
        """Plans to follow the document that was heard from a member, or logs once that it is refused."""
        if member_id not in self._heard:  # another call of `process_queued_documents` came first
            return PlannedChange(apply=lambda: None)
        document, epochs = self._heard.pop(member_id)
        known = (*self._wanted.keys, *self._local_keys, *self._lingering)
        verdict = judge_document(document, self._stored, known, epochs)
        if verdict is not DocumentVerdict.FOLLOW:
            return PlannedChange(apply=partial(self._record_refusal, document, member_id, verdict))
        stored = adopt_document(document, self._stored, rank_of_proof(document, self._stored, known) or 0)
        store = None
        if self._state is not None:
            store = partial(stored.save_or_queue, self._state)
        return PlannedChange(store=store, apply=partial(self._apply_adopted_document, stored))

    def _record_refusal(self, document: KeyDocument, member_id: bytes, verdict: DocumentVerdict) -> None:
        if verdict.is_refusal and (refused := (member_id, document.order)) not in self.refused_documents:
            self.refused_documents[refused] = verdict.value
            if len(self.refused_documents) > _MAX_REFUSED:
                del self.refused_documents[next(iter(self.refused_documents))]
            log.warning("keys.document_refused", member=member_id.hex(), epoch=document.epoch, reason=verdict.value)
            # `run` may have checked before this verdict, and found nothing for `recheck_refused_documents`.
            self.schedule_carrier_check()

    def schedule_carrier_check(self) -> None:
        """Triggers the check of which node sends the document, after a change of members."""
        self._wake.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            self.recheck_refused_documents()
            self._update_key_holders()
            self.publish_report()
            await trio.sleep(CARRIER_SECONDS)

    @trio.lowlevel.enable_ki_protection
    async def run_removals(self) -> None:
        while True:
            await self._removals.wait()
            self._removals = trio.Event()
            lingering = self._lingering
            await trio.sleep(LINGER_SECONDS)
            self.drop_removed_keys(lingering)

    def drop_removed_keys(self, lingering: Iterable[bytes] | None = None) -> None:
        """Drops these removed keys, or all, after their grace period."""
        gone = set(self._lingering if lingering is None else lingering)
        self._lingering = tuple(key for key in self._lingering if key not in gone)
        self._update_seal()

    def _apply_adopted_document(self, stored: StoredKeys) -> None:
        document = stored.document
        for member, order in list(self.refused_documents):
            if order == document.order or is_recent_past_epoch(order[0], document.epoch):
                del self.refused_documents[member, order]
        self._activate_stored_keys(stored)

    def _activate_stored_keys(self, stored: StoredKeys) -> None:
        before = self._wanted
        self._stored = stored
        self._wanted = stored.document.build_ring(before, self._local_keys, stored.removed)
        left = tuple(key for key in before.keys if key not in self._wanted.keys)
        if stored.document.at_once:
            self._lingering = ()
        elif left:
            self._lingering = (*self._lingering, *left)
            self._removals.set()
        self._update_seal()

    def _update_seal(self) -> None:
        before = self.ring
        self._lingering = tuple(key for key in self._lingering if key not in self._wanted.keys)
        ring = ring_with_extra_keys(self._wanted, self._lingering)
        # Assign even when unchanged: the setter clears the record of which peer used which key.
        self.seal.ring = ring
        self._update_key_holders()
        if ring.in_use != before.in_use:
            self.on_switch()
        if ring != before:
            log.info("keys.changed", in_use=ring.in_use, installed=", ".join(ring.ids), was=", ".join(before.ids))
        self.publish_report()

    def _update_key_holders(self) -> None:
        """Tells the `Seal` which addresses have the encrypting key. A ring with only one key does not need this."""
        ring = self.ring
        self.seal.holders = frozenset() if len(ring.keys) == 1 else self.reports.addresses_with_key(ring.in_use)

    def coverage(self) -> RingCoverage:
        """Returns which members have which keys, as far as this node knows.

        Nodes that left are treated like dead nodes, because they may come back with their old keys, for example after a
        reboot. A rotation has ended when only its target is left.
        """
        ring = self.ring
        live, gone = self.reports.live_and_gone_key_ids(self._here(), ring.ids)
        target = self._stored.document.target
        has_ended = all(known == target for has in (*live.values(), *gone.values()) for known in has)
        facts = count_ring_coverage(
            ring, live, gone, target="" if has_ended else target, stored=self._state is not None
        )
        keys = (attrs.evolve(key, removed=self._stored.is_removed_for_all(key.id)) for key in facts.keys)
        return attrs.evolve(facts, keys=tuple(keys))

    def plan_install(self, text: str, *, everywhere: bool = True) -> PlannedChange[str]:
        """Plans to install a key for decryption, on all nodes or only here. The result is the key's id."""
        key, stored = _call_or_refuse(parse_key, text), self._stored
        # An attacker sees the id of a new key in the report of the first node, and can remove it on all others. So the
        # removal of a key that this node never had does not stop an operator from installing it.
        if everywhere or key_id(key) in {*stored.file, *stored.ranks}:
            self._refuse_if_removed(key)
        if everywhere:
            ring = _call_or_refuse(self._wanted.install, key)
            if key not in self._stored.document.carried:
                return self._plan_activation(self._issue_document(ring, install=key), key_id(key))
        elif key not in self._wanted.keys:
            # Only local keys must fit into the ring, because they displace keys sent by members (see
            # `KeyDocument.build_ring`).
            own = (*(other for other in stored.own if key_id(other) not in stored.removed), key)
            _call_or_refuse(KeyRing.of, [*dict.fromkeys((*self._file.keys, *own))])
            ranks = {**stored.ranks, key_id(key): stored.next_higher_rank()}
            removed = tuple(other for other in stored.removed if other != key_id(key))
            planned = self._plan_activation(attrs.evolve(stored, own=own, ranks=ranks, removed=removed), key_id(key))

            def apply() -> str:
                installed = planned.apply()
                for document, member in self.reports.documents():  # the new key may prove a document that was refused
                    self._queue_document(document, member, self.reports.trusted_epochs())
                return installed

            return PlannedChange(store=planned.store, apply=apply)
        return PlannedChange(apply=lambda: key_id(key))

    def _refuse_if_removed(self, key: bytes) -> None:
        if key_id(key) in self._stored.removed:
            raise Refused(
                f"key {key_id(key)} was removed from this cluster, and removed keys cannot be installed again",
                hint="create a new key with shoal keys gen",
            )

    def plan_rotate(self, text: str | None, wanted: str | None) -> PlannedChange[str]:
        """Plans to start or resume a rotation to a new or installed key. The result is the id of this key.

        Raises:
            Refused: a rotation to another key is running, or no key was given and no rotation is running.
        """
        target = self.coverage().target
        new = key_id(_call_or_refuse(parse_key, text)) if text is not None else wanted
        if new is None and not target:
            raise Refused("no rotation is running", hint="give the new key: shoal keys rotate FILE")
        # A locally installed key takes priority, because an attacker may have started the running rotation.
        is_local = wanted is not None and self._stored.rank(wanted) > self._stored.authority
        if target and new not in {None, target} and not is_local:
            raise Refused(
                f"a rotation to key {target} is running",
                hint=(
                    "finish it with shoal keys rotate; or, before the key is in use,"
                    f" cancel it with shoal keys remove {target}"
                ),
            )
        if new is None or (new == target and not is_local):
            return PlannedChange(apply=lambda: target)
        if text is None:
            _call_or_refuse(self._wanted.use, new)
            return self._plan_activation(self._issue_document(self._wanted, target=new), new)
        key = _call_or_refuse(parse_key, text)
        self._refuse_if_removed(key)
        ring = _call_or_refuse(self._wanted.install, key)
        return self._plan_activation(self._issue_document(ring, install=key, target=new), new)

    def plan_use(self, wanted: str, *, force: bool = False) -> PlannedChange[None]:
        """Plans to encrypt with this key on all nodes. Refused while a living member may lack it."""
        ring = _call_or_refuse(self._wanted.use, wanted)
        if not force:
            lacking = self._coverage_of_key(wanted).lacking
            self._refuse_if_any_node(
                lacking, f"do not have key {wanted} yet and would be cut off", "wait, or use --force"
            )
        # The ring can be unchanged while the document names another encrypting key, which this node lacks.
        if ring != self._wanted or self._stored.document.ids[:1] not in {(), (wanted,)}:
            return self._plan_activation(self._issue_document(ring), None)
        return PlannedChange(apply=lambda: None)

    def plan_remove(self, wanted: str, *, force: bool = False, now: bool = False) -> PlannedChange[None]:
        """Plans to remove a key on all nodes. Refused while a member may lack the encrypting key.

        The key is accepted for `LINGER_SECONDS` more, or with `now` not at all.
        """
        document = self._stored.document
        known = wanted in self._wanted.ids
        # A key that only other nodes have, for example from their key files, is removed on those nodes.
        elsewhere = not known and any(facts.id == wanted and not facts.removed for facts in self.coverage().keys)
        if not known and not elsewhere and wanted in self._stored.removed:
            if now:
                return PlannedChange(apply=self.drop_removed_keys)
            return PlannedChange(apply=lambda: None)
        ring = self._wanted if elsewhere else _call_or_refuse(self._wanted.remove, wanted)
        if not force and wanted != self._stored.document.target:
            used = self._coverage_of_key(ring.in_use)
            self._refuse_if_any_node(
                used.lacking, f"do not have key {used.id} yet and would be cut off", "wait, or use --force"
            )
            hint = "start these nodes, or run shoal forget NODE for retired nodes; --force removes the key anyway"
            self._refuse_if_any_node(
                used.gone_lacking, f"are down or left and lack key {used.id}, so they could not come back", hint
            )
        # A rotation ends when all keys except its target are removed.
        target = "" if wanted == document.target or ring.ids == (document.target,) else document.target
        return self._plan_activation(self._issue_document(ring, remove=wanted, target=target, now=now), None)

    def _coverage_of_key(self, wanted: str) -> KeyCoverage:
        return next(facts for facts in self.coverage().keys if facts.id == wanted)

    def _refuse_if_any_node(self, nodes: tuple[str, ...], what: str, hint: str) -> None:
        if nodes:
            names = join_truncated([*map(self.name_of, nodes[:_MAX_NAMES])], len(nodes))
            raise Refused(f"{len(nodes)} of the nodes {what}: {names}", hint=hint)

    def _issue_document(
        self, ring: KeyRing, *, install: bytes = b"", remove: str = "", target: str | None = None, now: bool = False
    ) -> StoredKeys:
        """Returns this node's key state after it issues a new ring. Only keys for all nodes are sent with the ring."""
        before = self._stored.document
        carried = tuple(dict.fromkeys((*before.carried, *([install] if install else []))))
        gone = tuple(i for i in before.removed if i not in ring.ids)
        document = KeyDocument(
            epoch=next_epoch(before.epoch),
            issuer=self._here(),
            ids=ring.ids,
            carried=tuple(key for key in carried if key in ring.keys),
            removed=(*gone, remove)[-MAX_REMOVED:] if remove else gone,
            target=self.coverage().target if target is None else target,
            at_once=now,
        )
        return add_proofs(document, self._stored, (*ring.keys, *self._wanted.keys))

    def _plan_activation(self, stored: StoredKeys, result: _Result) -> PlannedChange[_Result]:
        """Returns the change of a command. Unlike a member's document, it fails if the disk refuses."""

        def apply() -> _Result:
            self._activate_stored_keys(stored)
            return result

        if self._state is None:
            return PlannedChange(apply=apply)
        return PlannedChange(store=partial(stored.save, self._state), apply=apply)


def _call_or_refuse(change: Callable[[Any], Any], argument: object) -> Any:
    """Returns `change(argument)`. Converts gossip's KeyRefused to the agent's Refused."""
    try:
        return change(argument)
    except KeyRefused as error:
        raise Refused(str(error)) from None
