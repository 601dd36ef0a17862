"""Constructs the parts of a node. Each part gets only the parts that were constructed before it.

`Node` builds them once; the other modules of `engine` call them.
"""

from __future__ import annotations

from collections.abc import Iterable

from ..detection.echo import Echoes
from ..detection.prober import Prober
from ..detection.responder import Responder
from ..dissemination.broadcast import Broadcast
from ..dissemination.direct_updates import DirectUpdates
from ..dissemination.sections import Sections
from ..dissemination.vitals_relay import VitalsRelay
from ..membership.leave import Leave
from ..membership.member_updater import Liveness
from ..membership.message_merger import Apply
from ..membership.reachability import ReachabilityMonitor
from ..membership.refutation import Refutation
from ..membership.roll_call import RollCall
from ..membership.stream_senders import StreamSenders
from ..membership.suspicion import Suspicions
from ..membership.unknown_senders import UnknownSenders
from ..state.core import Core
from ..sync.datagram_sync import DatagramSync
from ..sync.join import Joiner
from ..sync.pause_recovery import Pause
from ..sync.seeds import RememberedAddresses, SeedSearch
from ..sync.stream_sync import StreamSync
from ..sync.sync_server import SyncServer
from ..values.member import Address


class NodeParts:
    """The components of one node's protocol, connected to each other."""

    def __init__(self, core: Core, remembered: Iterable[Address]) -> None:
        self.pause: Pause = Pause(core)
        self.echoes: Echoes = Echoes(core)
        self.unknown_senders: UnknownSenders = UnknownSenders(core)
        self.broadcast: Broadcast = Broadcast(core)
        self.sections: Sections = Sections(core, self.broadcast)
        self.updates: DirectUpdates = DirectUpdates(core, self.sections)
        self.reachability: ReachabilityMonitor = ReachabilityMonitor(core, self.broadcast, self.sections)
        self.refutation: Refutation = Refutation(core, self.broadcast, self.sections, self.reachability)
        self.vitals: VitalsRelay = VitalsRelay(core)
        roll_call = RollCall(core)
        self.suspicions: Suspicions = Suspicions(core, self.broadcast, roll_call)
        self.liveness: Liveness = Liveness(core, self.broadcast, self.sections, self.suspicions, self.unknown_senders)
        self.apply: Apply = Apply(core, self.liveness, self.sections, self.updates, self.vitals, self.refutation)
        self.stream_senders: StreamSenders = StreamSenders(core, self.apply, self.unknown_senders)
        self.prober: Prober = Prober(
            core, self.broadcast, self.updates, self.vitals, self.liveness, self.unknown_senders, roll_call
        )
        self.responder: Responder = Responder(core, self.broadcast, self.updates, self.vitals)
        self.datagram_sync: DatagramSync = DatagramSync(core, self.apply, self.pause)
        self.stream_sync: StreamSync = StreamSync(core, self.apply, self.sections, self.datagram_sync, self.pause)
        self.sync_server: SyncServer = SyncServer(core)
        self.remembered: RememberedAddresses = RememberedAddresses(core, remembered)
        self.seed_search: SeedSearch = SeedSearch(core, self.remembered, self.unknown_senders)
        self.joiner: Joiner = Joiner(core, self.broadcast, self.datagram_sync, self.stream_sync, self.seed_search)
        self.leave: Leave = Leave(core, self.broadcast)
