"""Constructs the parts of a node. Each part gets only the parts that were constructed before it.

`Node` builds them once; the other modules of `engine` call them.
"""

from __future__ import annotations

from collections.abc import Iterable

from ..detection.echo import DiagnosticPings
from ..detection.prober import Prober
from ..detection.responder import PingResponder
from ..dissemination.broadcast import Broadcaster
from ..dissemination.direct_updates import DirectUpdater
from ..dissemination.sections import PublishedDataExchange
from ..dissemination.vitals_relay import VitalsRelay
from ..membership.leave import GracefulLeave
from ..membership.member_updater import MemberUpdater
from ..membership.message_merger import MessageMerger
from ..membership.reachability import ReachabilityMonitor
from ..membership.refutation import Refuter
from ..membership.roll_call import RollCall
from ..membership.stream_senders import TcpSenderVerifier
from ..membership.suspicion import SuspicionTimers
from ..membership.unknown_senders import UnknownSenderVerifier
from ..state.core import NodeCore
from ..sync.datagram_sync import DatagramSync
from ..sync.join import Joiner
from ..sync.pause_recovery import PauseRecovery
from ..sync.seeds import RememberedAddresses, SeedSearch
from ..sync.stream_sync import StreamSync
from ..sync.sync_server import SyncServer
from ..values.member import Address


class NodeParts:
    """The components of one node's protocol, connected to each other."""

    def __init__(self, core: NodeCore, remembered: Iterable[Address]) -> None:
        self.pause_recovery: PauseRecovery = PauseRecovery(core)
        self.diagnostic_pings: DiagnosticPings = DiagnosticPings(core)
        self.unknown_senders: UnknownSenderVerifier = UnknownSenderVerifier(core)
        self.broadcaster: Broadcaster = Broadcaster(core)
        self.sections: PublishedDataExchange = PublishedDataExchange(core, self.broadcaster)
        self.direct_updater: DirectUpdater = DirectUpdater(core, self.sections)
        self.reachability: ReachabilityMonitor = ReachabilityMonitor(core, self.broadcaster, self.sections)
        self.refuter: Refuter = Refuter(core, self.broadcaster, self.sections, self.reachability)
        self.vitals: VitalsRelay = VitalsRelay(core)
        roll_call = RollCall(core)
        self.suspicions: SuspicionTimers = SuspicionTimers(core, self.broadcaster, roll_call)
        self.member_updater: MemberUpdater = MemberUpdater(
            core, self.broadcaster, self.sections, self.suspicions, self.unknown_senders
        )
        self.merger: MessageMerger = MessageMerger(
            core, self.member_updater, self.sections, self.direct_updater, self.vitals, self.refuter
        )
        self.stream_senders: TcpSenderVerifier = TcpSenderVerifier(core, self.merger, self.unknown_senders)
        self.prober: Prober = Prober(
            core,
            self.broadcaster,
            self.direct_updater,
            self.vitals,
            self.member_updater,
            self.unknown_senders,
            roll_call,
        )
        self.responder: PingResponder = PingResponder(core, self.broadcaster, self.direct_updater, self.vitals)
        self.datagram_sync: DatagramSync = DatagramSync(core, self.merger, self.pause_recovery)
        self.stream_sync: StreamSync = StreamSync(
            core, self.merger, self.sections, self.datagram_sync, self.pause_recovery
        )
        self.sync_server: SyncServer = SyncServer(core)
        self.remembered: RememberedAddresses = RememberedAddresses(core, remembered)
        self.seed_search: SeedSearch = SeedSearch(core, self.remembered, self.unknown_senders)
        self.joiner: Joiner = Joiner(core, self.broadcaster, self.datagram_sync, self.stream_sync, self.seed_search)
        self.leave: GracefulLeave = GracefulLeave(core, self.broadcaster)
