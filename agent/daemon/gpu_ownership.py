"""Keeps this agent from offering a GPU that another agent on its machine owns.

It gives the rules of `node/gpu_owner` their facts: gossip, beacons, the claims and the processes on each GPU. The
claims see only the GPUs that remain. `machine_sharing` gets the same neighbours. `agent` runs it.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import trio

from ...capabilities.record.features import is_older
from ...gossip.values.effects import Changed
from ...gossip.values.member import Member, SectionKind
from ...placement.nodes.node_record import NodeRecord
from ..api.caller import Caller, Level
from ..client.methods import claim_marks
from ..config.config import Config
from ..errors import ShoalError
from ..log import Log
from ..node.gpu_owner.beacons import Beacon, Beacons
from ..node.gpu_owner.neighbours import Neighbour
from ..node.gpu_owner.rules import ClaimProcesses, Contender, yields_to
from ..node.gpu_owner.section import MAX_LEASE_SECONDS, GpuStatus, OwnershipPayload, key_of
from ..node.gpu_owner.sharing import SHARING_SINCE
from ..node.gpus import Device
from .machine_sharing import MachineSharing
from .parts import AgentParts

log: Log = Log("shoal.claims")

# Seconds for which an embedded agent waits for its seeds, or for a handover, before its program goes on.
_START_SECONDS = 2.0
# Retry intervals of gossip for which an agent with a beacon may still turn up in this cluster. It tries within 1.5.
# So a new embedded agent withholds a contested GPU for up to 16 s, or 32 s with the profile `wan`.
_JOIN_INTERVALS = 1.6
# Seconds between two looks at what has no event, at the start and later: the end of a process, or of a lease.
_START_POLL_SECONDS, _POLL_SECONDS = 0.05, 1.0
# Limit of the remembered neighbours, so that forged sections cannot fill the memory.
_MAX_NEIGHBOURS = 1024


class GpuOwnership:
    """The GPUs of this agent among its neighbours. `settled` is set once a first claim would find their owners."""

    def __init__(self, parts: AgentParts, config: Config, socket: str, *, is_embedded: bool, has_group: bool) -> None:
        """`has_group`: a group may write to the local `socket`."""
        self._parts = parts
        self._is_embedded = is_embedded
        self._socket = socket if is_embedded else ""
        self._sole_user = _sole_user(self._socket, has_group=has_group)
        self._machine = key_of(parts.clock.boot or os.uname().nodename)
        self._host = key_of(f"host {os.uname().nodename}")
        self._cgroups = key_of(os.path.realpath("/proc/self/ns/cgroup").rpartition("/")[2])
        self._cluster = key_of(repr((config.gossip.cluster, parts.keys and parts.keys.file_ids[:1])))
        self._joins = bool(config.gossip.seeds or parts.node.snapshot())
        self._began = math.inf
        self._beacons = Beacons()
        self._seen: list[Beacon] | None = None
        self._neighbours: dict[str, Neighbour] = {}
        self._untold: dict[str, Neighbour] = {}
        """The agents of older releases at this host's address that have no section."""
        self._sharing = MachineSharing(parts, self._look_again)
        self._to_ask: set[str] = set()
        self._processes: defaultdict[str, ClaimProcesses] = defaultdict(ClaimProcesses)
        self._told = OwnershipPayload()
        self._logged: dict[str, str] = {}
        self._woken = trio.Event()
        self._has_news = False
        self.settled: trio.Event = trio.Event()
        parts.own_record.gpus_changed = self._gpus_changed
        parts.observer.listeners.append(self._member_changed)
        parts.offered.shared_with_other_clusters = self._shared_now

    def announce(self) -> None:
        """Makes the first decision. Call it after detection, and before the first packet."""
        self._began = trio.current_time()
        self.review()

    def close(self) -> None:
        self._beacons.close()

    def _gpus_changed(self) -> None:
        self._parts.refresh_claims()
        known = [gpu.key for gpu in self._told.gpus], self._told.reserved
        has_rivals = self._is_embedded or any(map(self._matters, self._neighbours))
        if has_rivals or (list(self._detected()), self._reserved()) != known:
            self._woken.set()

    def _matters(self, node_id: str) -> bool:
        """Returns True if news of a node needs a review, which reads all neighbours and the kernel's sockets.

        Two services share nothing and never yield to each other. One that is forgotten must still be dropped.
        """
        other = self._neighbours.get(node_id) or self._untold.get(node_id)
        return other is not None and (self._is_embedded or other.told.is_embedded or not other.is_listed)

    def _look_again(self, has_news: bool) -> None:  # noqa: FBT001 - a callback
        self._has_news |= has_news
        self.review()

    def _member_changed(self, change: Changed, member: Member | None) -> None:
        """Notes what gossip says of a neighbour. This agent's own claims arrive here too, at the pace of gossip."""
        if change.node_id == self._parts.node.identity.node_id:
            if (self._is_embedded and self._told.gpus) or change.section == SectionKind.RECORD:
                self._woken.set()
            return
        node_id = change.node_id.hex()
        if change.section in (SectionKind.CLAIMS, SectionKind.SCHEDULE):
            if self._matters(node_id):
                self._woken.set()
            return
        if change.section not in (None, SectionKind.OWNERSHIP, SectionKind.RECORD, SectionKind.TRANSIENT):
            return
        mattered = self._matters(node_id)
        self._untold.pop(node_id, None)
        if member is not None:
            self._read_section(node_id, member)
        if (neighbour := self._neighbours.get(node_id) or self._untold.get(node_id)) is not None:
            neighbour.is_listed, neighbour.is_living = member is not None, member is not None and member.state.is_living
        if mattered or self._matters(node_id) or self._to_ask:
            self._has_news = True
            self._woken.set()

    def _read_section(self, node_id: str, member: Member) -> None:
        section = member.sections.get(SectionKind.OWNERSHIP)
        may_share = bool(self._told.machine and member.address and member.address[0] == self._parts.address[0])
        if section is None:
            if self._is_embedded and may_share and self._told.gpus:
                self._to_ask.add(node_id)
            node = self._parts.roster.view.get(node_id) if may_share else None
            if node is not None and is_older(node.version, SHARING_SINCE):
                told = OwnershipPayload(is_embedded=member.is_transient)
                self._untold[node_id] = Neighbour(node_id, member.generation, told, member.state.is_living)
        elif self._machine.encode() in section.payload:  # spares the decoding for other machines
            told = OwnershipPayload.decode(section.payload)
            if told.machine == self._machine:
                self._note(node_id, section.generation, told)
        elif node_id in self._neighbours or (may_share and self._has_beacon(node_id)):
            # A system container has a boot id of its own, but the sandbox of its service shows that of the host.
            self._note(node_id, section.generation, OwnershipPayload.decode(section.payload))

    def _has_beacon(self, node_id: str) -> bool:
        return any(beacon.node_id == node_id for beacon in self._beacons.of_others() or ())

    def _note(self, node_id: str, generation: int, told: OwnershipPayload) -> None:
        if (known := self._neighbours.get(node_id)) is not None:
            known.generation, known.told = generation, told
        elif len(self._neighbours) < _MAX_NEIGHBOURS:
            self._neighbours[node_id] = Neighbour(node_id, generation, told)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        while True:
            self._woken = trio.Event()
            while self._to_ask:
                await self._ask_older_release(self._parts.roster.view.get(self._to_ask.pop()))
            self.review()
            pause = _POLL_SECONDS if self._awaits_an_end() else math.inf
            with trio.move_on_after(pause if self.settled.is_set() else _START_POLL_SECONDS) as quiet:
                await self._woken.wait()
            if quiet.cancelled_caught and self._awaits_an_end():
                await self._parts.own_record.measure_gpus()
            self._has_news |= quiet.cancelled_caught

    async def _ask_older_release(self, node: NodeRecord | None) -> None:
        """Asks an agent at this host's address that has no section. It cannot give way, so it counts as a service."""
        if node is None or not node.has_gpus or node.state.is_gone or node.node_id in self._neighbours:
            return
        with contextlib.suppress(ShoalError), trio.move_on_after(_START_SECONDS):
            answer = await self._parts.remote.ask(node, "gpus", {}, Caller(os.getuid(), frozenset(), Level.READ))
            gpus = [GpuStatus(key_of(row["id"])) for row in answer["gpus"] if row["id"] and row["state"] != "reserved"]
            if node.node_id not in self._neighbours:
                self._note(node.node_id, node.generation, OwnershipPayload(gpus=tuple(gpus)))

    def _detected(self) -> dict[str, Device]:
        """Returns the GPUs that this agent would offer if it were alone, by key. Simulated ones are nobody else's."""
        record = self._parts.own_record
        devices = record.gpus if record.settings.enabled else ()
        return {key_of(device.identity): device for device in devices if not device.is_among(record.reserved_gpus)}

    def _reserved(self) -> tuple[str, ...]:
        record = self._parts.own_record
        return tuple(key_of(device.identity) for device in record.gpus if device.is_among(record.reserved_gpus))

    def _awaits_an_end(self) -> bool:
        """Returns True if a GPU is left to an embedded agent that has ended, or may end without news by gossip."""
        owners = filter(None, map(self._neighbours.get, self._told.owners))
        return any(each.told.is_embedded and (each.ended_at is not None or not each.is_living) for each in owners)

    def review(self) -> None:
        """Decides the owner of each GPU, and tells the claims and the other nodes."""
        now, detected = trio.current_time(), self._detected()
        self._look_around(detected, now)
        unheard = self._unheard(detected, now)
        is_joining = self._is_embedded and now < self._began + _START_SECONDS and not self._knows_cluster()
        gpus: list[GpuStatus] = []
        left_to: dict[str, str] = {}
        for key, device in detected.items():
            me, lease_s = self._own_standing(key, device, now)
            if (owner := yields_to(me, list(self._contenders(key, now)))) is not None:
                left_to[key] = owner.node_id
            elif not (me.owns or me.is_in_use) and (is_joining or key in unheard):
                left_to[key] = unheard.get(key, "")
            use = (me.is_in_use, lease_s) if self._is_embedded else (False, 0)
            gpus.append(GpuStatus(key, key not in left_to, *use))
        identity = self._parts.node.identity
        own = OwnershipPayload(is_embedded=self._is_embedded, cgroups=self._cgroups)
        neighbours = (self._untold | self._neighbours).values()
        self._sharing.review(Neighbour(identity.node_id.hex(), identity.generation, own), neighbours, detected)
        self._tell(tuple(gpus), {detected[key].identity: owner for key, owner in left_to.items()})
        self._neighbours = {
            node_id: each
            for node_id, each in self._neighbours.items()
            if each.is_listed or node_id in self._told.owners
        }
        is_handing_over = now < self._began + _START_SECONDS and self._awaits_an_end()
        has_company = any((each.gpu, each.cluster) == (self._host, self._cluster) for each in self._seen or ())
        if not ((is_joining and has_company) or (detected and (is_joining or unheard or is_handing_over))):
            self._settle(detected)

    def _look_around(self, detected: dict[str, Device], now: float) -> None:
        """Shows this agent's beacons, and then reads the others. So of two that start at once, one sees the other."""
        here = self._parts.node.identity.node_id.hex()
        keys = (self._host, *detected) if self._parts.own_record.settings.enabled else ()
        own = {Beacon(key, here, self._cluster, self._is_embedded, self._joins) for key in keys}
        has_rivals = self._is_embedded or detected or any(each.told.is_embedded for each in self._neighbours.values())
        if (self._beacons.show(own) or (own and self._has_news)) and has_rivals:
            self._seen = self._beacons.of_others()
        self._has_news = False
        namespace = "" if self._seen is None else self._beacons.namespace
        running = {beacon.node_id for beacon in self._seen or ()}
        for neighbour in self._neighbours.values():
            neighbour.judge(namespace, running, now)

    def _unknown_beacons(self, detected: dict[str, Device]) -> list[Beacon]:
        rivals = (beacon for beacon in self._seen or () if self._is_embedded or beacon.is_embedded)
        return [beacon for beacon in rivals if beacon.gpu in detected and beacon.node_id not in self._neighbours]

    def _unheard(self, detected: dict[str, Device], now: float) -> dict[str, str]:
        """Returns for each GPU an agent that has detected it too, and that gossip will probably bring soon."""
        if self.settled.is_set() or now > self._began + _JOIN_INTERVALS * self._parts.node.settings.retry_interval:
            return {}
        alike = (beacon for beacon in self._unknown_beacons(detected) if beacon.cluster == self._cluster)
        return {beacon.gpu: beacon.node_id for beacon in alike if beacon.joins or self._joins}

    def _knows_cluster(self) -> bool:
        node, view = self._parts.node, self._parts.roster.view
        if self.settled.is_set() or not self._joins:
            return True
        return node.joined and sum(record.capabilities is not None for record in view) >= node.alive

    def _own_standing(self, key: str, device: Device, now: float) -> tuple[Contender, int]:
        """Returns this agent as a contender for a GPU, and the longest lease on it that would outlive this agent."""
        parts, identity = self._parts, self._parts.node.identity
        here, processes = identity.node_id.hex(), self._processes[key]
        claims = [claim for claim in parts.claims.ledger if claim.holds(device)] if parts.has_claims.is_set() else []
        is_claimed = bool(claims) or any(each.has_claims(gpu, now) for each, gpu in self._statuses(key))
        computing = {each.pid for each in device.condition.processes if each.computes and not each.draws}
        processes.observe(computing, is_claimed=is_claimed)
        owns = any(gpu.key == key and gpu.is_owned for gpu in self._told.gpus)
        is_in_use = bool(claims or (owns and self._is_embedded and processes.pids))
        lease = max((claim.ttl for claim in claims if claim.holder != here or parts.state is not None), default=0)
        me = Contender(self._is_embedded, identity.generation, here, owns, is_in_use)
        return me, min(math.ceil(lease), MAX_LEASE_SECONDS)

    def _statuses(self, key: str) -> list[tuple[Neighbour, GpuStatus]]:
        found = [(each, gpu) for each in self._neighbours.values() if (gpu := each.status(key)) is not None]
        # A service that was installed anew has another id, and its old one stays listed.
        has_service = any(each.is_living and not each.told.is_embedded for each, _ in found)
        return [(each, gpu) for each, gpu in found if each.is_living or each.told.is_embedded or not has_service]

    def _contenders(self, key: str, now: float) -> Iterator[Contender]:
        """Yields the neighbours that have detected a GPU. One that has ended counts while its work may go on."""
        for each, gpu in self._statuses(key):
            if each.ended_at is None or each.has_claims(gpu, now) or (gpu.is_in_use and self._has_survivors(each, key)):
                yield each.contender(gpu)
            else:
                each.vacated.add(key)

    def _has_survivors(self, neighbour: Neighbour, key: str) -> bool:
        socket = neighbour.told.socket
        return bool(self._processes[key].pids - {os.getpid()} or (socket and any(claim_marks.under_agent(socket))))

    def _tell(self, gpus: tuple[GpuStatus, ...], left_to: dict[str, str]) -> None:
        """`left_to`: the owner of each GPU that is not offered, by its identity; "" while that is unknown."""
        parts = self._parts
        before, parts.offered.left_to = parts.offered.left_to, left_to
        self._log_changes(left_to)
        if before.keys() != left_to.keys():
            parts.refresh_claims()
            parts.usage.flush()
        owners = tuple(sorted(set(left_to.values()) - {""}))
        told = OwnershipPayload(is_embedded=self._is_embedded, socket=self._socket)
        if parts.own_record.settings.enabled:
            told = told._replace(
                owners=owners,
                machine=self._machine,
                gpus=gpus,
                namespace=self._beacons.namespace,
                # Without a service, ssh may be meant to log all users in as this one.
                sole_user=self._sole_user if self._sharing.follows else "",
                follows=self._sharing.follows,
                reserved=self._reserved(),
                cgroups=self._cgroups,
            )
        if told != self._told:
            self._told = told
            parts.driver.publish(SectionKind.OWNERSHIP, told.encode())

    def _log_changes(self, left_to: dict[str, str]) -> None:
        if taken := sorted(self._logged.keys() - left_to.keys()):
            log.info("gpu.taken_over", gpus=taken)
        known = {gpu: owner for gpu, owner in left_to.items() if owner in self._neighbours}
        for owner in {owner for _, owner in known.items() - self._logged.items()}:
            gpus = [gpu for gpu in known if known[gpu] == owner]
            log.warning("gpu.not_offered", gpus=gpus, owner=self._parts.roster.name_of(owner))
        self._logged = known

    def _settle(self, detected: dict[str, Device]) -> None:
        if not self.settled.is_set():
            self.settled.set()
            if gpus := self._shared(detected):
                hint = "an agent of another cluster may grant them too; list them in reserve.gpus of one agent"
                log.warning("gpu.other_cluster", gpus=gpus, hint=hint)

    def _shared(self, detected: dict[str, Device]) -> list[str]:
        return sorted({detected[beacon.gpu].identity for beacon in self._unknown_beacons(detected)})

    def _shared_now(self) -> list[str]:
        if self._told.gpus:
            self._seen = self._beacons.of_others()
        return self._shared(self._detected())


def _sole_user(socket: str, *, has_group: bool) -> str:
    """Returns the name of this user if no other can claim through the socket; otherwise ""."""
    with contextlib.suppress(OSError):
        if socket and not (has_group and all(folder.stat().st_mode & 0o011 for folder in Path(socket).parents)):
            return Caller(os.getuid(), frozenset(), Level.READ).name
    return ""
