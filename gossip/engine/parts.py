"""The parts of a node. Each gets only the parts constructed before it. Also maps timers and replies to their part."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..detection.echo import Echoes
from ..detection.prober import Prober
from ..detection.responder import Responder
from ..dissemination.broadcast import Broadcast
from ..dissemination.sections import Sections
from ..dissemination.vitals_relay import VitalsRelay
from ..membership.apply import Apply
from ..membership.backlog import Backlog
from ..membership.leave import Leave
from ..membership.liveness import Liveness
from ..membership.reachability import Reachability
from ..membership.refutation import Refutation
from ..membership.shown_state import ShownState
from ..membership.stream_senders import StreamSenders
from ..membership.suspicion import Suspicions
from ..membership.unknown_senders import UnknownSenders
from ..state.core import Core
from ..sync.datagram_sync import DatagramSync, Session
from ..sync.join import Joiner
from ..sync.pause import Pause
from ..sync.stream_sync import StreamSync
from ..sync.sync_server import SyncServer
from ..values.effects import Outcome, Purpose, Token
from ..values.member import Address
from .periodic import Periodic


class NodeParts:
    """One object of each part."""

    def __init__(self, core: Core, remembered: Iterable[Address]) -> None:
        self.core = core
        self.pause: Pause = Pause(core)
        self.echoes: Echoes = Echoes(core)
        self.unknown_senders: UnknownSenders = UnknownSenders(core)
        self.broadcast: Broadcast = Broadcast(core)
        self.sections: Sections = Sections(core, self.broadcast)
        self.reachability: Reachability = Reachability(core, self.broadcast, self.sections)
        self.refutation: Refutation = Refutation(core, self.broadcast, self.sections, self.reachability)
        self.relay: VitalsRelay = VitalsRelay(core)
        self.shown_state: ShownState = ShownState(core, self.broadcast)
        self.suspicions: Suspicions = Suspicions(core, self.broadcast, self.shown_state)
        self.liveness: Liveness = Liveness(
            core,
            self.broadcast,
            self.sections,
            self.refutation,
            self.shown_state,
            self.suspicions,
            self.unknown_senders,
        )
        self.backlog: Backlog = Backlog(core, self.broadcast)
        self.apply: Apply = Apply(core, self.liveness, self.sections, self.relay, self.refutation, self.backlog)
        self.stream_senders: StreamSenders = StreamSenders(core, self.apply, self.unknown_senders)
        self.prober: Prober = Prober(
            core, self.broadcast, self.relay, self.liveness, self.apply, unknown_senders=self.unknown_senders
        )
        self.responder: Responder = Responder(core, self.broadcast, self.relay, self.refutation)
        self.datagram_sync: DatagramSync = DatagramSync(core, self.broadcast, self.apply)
        self.stream_sync: StreamSync = StreamSync(
            core, self.broadcast, self.apply, self.sections, self.datagram_sync, self.pause
        )
        self.sync_server: SyncServer = SyncServer(core)
        self.joiner: Joiner = Joiner(
            core, self.broadcast, self.sections, self.datagram_sync, self.stream_sync, self.unknown_senders
        )
        self.joiner.remember(remembered)
        self.leave: Leave = Leave(core, self.broadcast)
        self.periodic: Periodic = Periodic(
            core, self.shown_state, self.prober, self.joiner, self.pause, self.stream_sync, self.reachability
        )
        self._timers: dict[Purpose, Callable[[Token, float], None]] = {
            Purpose.PROBE: lambda _, now: self.periodic.tick(now),
            Purpose.DIRECT: lambda token, now: self.prober.direct_over(token.number, now),
            Purpose.ROUND: lambda token, now: self.prober.round_over(token.number, now),
            Purpose.RELAY: lambda token, now: self.responder.relay_over(token.number, now),
            Purpose.SUSPICION: lambda token, now: self.suspicions.expire(token.key, now),
            Purpose.CONFIRM: lambda token, now: self.prober.confirm(token.key, now),
            Purpose.GOSSIP: lambda token, now: self.broadcast.tick(token.number, now),
            Purpose.PULL: lambda _, now: self.sections.pull_due(now),
            Purpose.SYNC: lambda token, _: self.stream_sync.begin(token.number),
            Purpose.PAGE: lambda token, now: self.paged(self.datagram_sync.due(token.number, now), now),
            Purpose.EXTRA: lambda _, __: self.stream_sync.with_anyone(),
            Purpose.JOIN: lambda token, _: self.joiner.retry(token.number),
            Purpose.SELF: lambda token, now: self.refutation.unanswered(token.number, now),
            Purpose.SELF_AGAIN: lambda token, now: self.refutation.ping_claimed(token.number, now),
            Purpose.PROOF: self.stream_senders.unanswered,
            Purpose.BACKLOG: lambda _, now: self.backlog.next_slice(now),
            Purpose.LEAVE: lambda token, _: self.leave.again(token.number),
        }

    def wake(self, token: Token, now: float) -> None:
        """Passes a timer to the part that set it."""
        self._timers[token.purpose](token, now)

    def answered(self, token: Token, outcome: Outcome, now: float) -> None:
        """Passes the outcome of a TCP request to the part that made it."""
        match token.purpose:
            case Purpose.JOIN:
                self.joiner.answered(token.number, outcome, now)
            case Purpose.SYNC:
                self.stream_sync.answered(token.number, outcome, now)
            case Purpose.PULL:
                self.sections.answered(token.number, outcome, now)
            case Purpose.PROOF:
                self.stream_senders.answered(token, outcome, now)
            case Purpose.FALLBACK:
                ack = self.prober.fallback_answered(token.number, outcome, now)
                if ack is not None:
                    self.stream_sync.compare(ack.sender, ack.flags, ack.summary, now)
            case _:
                pass  # push: no action; the next hash comparison shows whether it arrived

    def paged(self, ended: Session | None, now: float) -> None:
        """Handles the end of a sync by pages, if it ended; the part that began it goes on."""
        if ended is not None:
            self.stream_sync.paged(ended, now)
            self.joiner.paged(ended, now)
