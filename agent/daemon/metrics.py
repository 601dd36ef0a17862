"""The metrics of an agent, read from its parts when a client asks."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

import trio

from ...gossip.values.effects import Change
from ...placement.nodes.node_record import NodeState
from .. import __version__
from ..api.metrics.metric import Metric, MetricKind, Reading, by_key, one
from . import process_facts
from .parts import AgentParts

COUNTER, GAUGE, HISTOGRAM = MetricKind.COUNTER, MetricKind.GAUGE, MetricKind.HISTOGRAM

# Protocol counters of dropped packets -> the reason in the metric's label.
_DROPS = {
    "packets over the limit of their source": "rate limit",
    "packets of unknown senders": "unknown sender",
    "datagrams dropped after an absence": "after an absence",
    "stream messages in datagrams": "stream message",
}
_REFUSED, _MALFORMED, _STREAMS = "refused: ", "malformed: ", "streams: "
# Counters that have a dedicated metric.
_PROBES = ("probes sent", "probes acked", "probes acked by stream", "probes failed")
_OWN = {*_PROBES, "accusations", "refuted", "sends failed"}
_SYNCS = {
    "syncs asked": "asked",
    "syncs served": "served",
    "joins served": "join served",
    "syncs by pages": "by datagrams",
    "syncs refused busy": "refused busy",
}


def _members(parts: AgentParts) -> Iterator[Reading]:
    states = Counter(record.state for record in parts.roster.view)
    return (((state.value,), states[state]) for state in NodeState)


def _changes(parts: AgentParts) -> Iterator[Reading]:
    return (((change.value,), parts.node.changes.get(change, 0)) for change in Change)


def _counted(name: str, parts: AgentParts) -> tuple[Reading]:
    return one(parts.node.counters.get(name, 0))


def _traffic(parts: AgentParts, what: str) -> Iterator[Reading]:
    return ((way, getattr(traffic, what)) for way, traffic in parts.driver.traffic.items())


def _counters(parts: AgentParts) -> dict[str, int]:
    return {**parts.node.counters, **parts.driver.counters}


def _drop_reason(counter: str) -> str:
    """Returns the drop reason of a protocol counter; empty when it counts something else."""
    if counter.startswith(_MALFORMED):
        return "malformed"  # one label value, regardless of where the error occurred
    return counter[len(_REFUSED) :] if counter.startswith(_REFUSED) else _DROPS.get(counter, "")


def _drops(parts: AgentParts) -> Iterator[Reading]:
    dropped: Counter[str] = Counter()
    for counter, count in _counters(parts).items():
        if reason := _drop_reason(counter):
            dropped[reason] += count
    return by_key(dropped)


def _others(parts: AgentParts) -> Iterator[Reading]:
    known = _OWN | _SYNCS.keys()
    return by_key(
        {
            counter: count
            for counter, count in _counters(parts).items()
            if counter not in known and not _drop_reason(counter) and not counter.startswith(_STREAMS)
        }
    )


def _streams(parts: AgentParts) -> Iterator[Reading]:
    counters = parts.driver.counters.items()
    return by_key({name[len(_STREAMS) :]: count for name, count in counters if name.startswith(_STREAMS)})


def _writes(parts: AgentParts) -> Iterator[Reading]:
    if parts.state is not None:
        yield ("ok",), parts.state.writes[True]
        yield ("failed",), parts.state.writes[False]


def _unwritten(parts: AgentParts) -> Iterator[Reading]:
    if parts.state is not None:
        yield (), len(parts.state.failed)


def _claim_outcomes(parts: AgentParts) -> Iterator[Reading]:
    return (((outcome,), parts.claims.outcomes[outcome]) for outcome in ("granted", "denied", "released", "expired"))


def _start_time(parts: AgentParts) -> tuple[Reading]:
    # Uses the agent's clock, because a change of the wall clock would look like a restart.
    return one(round(parts.clock.unix() - (time.monotonic() - parts.started_at), 3))


def _if_known(value: int | None) -> Iterable[Reading]:
    return () if value is None else one(value)


def _memory(which: str) -> Iterable[Reading]:
    return _if_known(process_facts.memory().get(which))


def _metric(
    name: str,
    kind: MetricKind,
    about: str,
    read: Callable[[AgentParts], Iterable[Reading]],
    *labels: str,
    unit: str = "",
) -> Metric[AgentParts]:
    return Metric(name=name, kind=kind, help=about, labels=labels, unit=unit, read=read)


METRICS: tuple[Metric[AgentParts], ...] = (
    _metric("shoal_build_info", GAUGE, "Version of the agent; always 1.", lambda _: (((__version__,), 1),), "version"),
    _metric("shoal_members", GAUGE, "Nodes in this node's view, itself included, by state.", _members, "state"),
    _metric("shoal_member_changes_total", COUNTER, "Changes of members in this node's view.", _changes, "change"),
    _metric("shoal_isolated", GAUGE, "1 while this node hears no other node.", lambda p: one(int(p.node.isolated))),
    _metric(
        "shoal_unreachable",
        GAUGE,
        "1 while other nodes cannot reach this node at its address.",
        lambda p: one(int(bool(p.unreachable))),
    ),
    _metric("shoal_joined", GAUGE, "1 once this node has joined a cluster.", lambda p: one(int(p.node.joined))),
    _metric("shoal_health_score", GAUGE, "Local health: 0 is good, 8 is worst.", lambda p: one(p.node.health)),
    _metric("shoal_probes_sent_total", COUNTER, "Probe rounds that began.", lambda p: _counted("probes sent", p)),
    _metric(
        "shoal_probes_acked_total",
        COUNTER,
        "Probe rounds that were acknowledged.",
        lambda p: _counted("probes acked", p),
    ),
    _metric(
        "shoal_probes_acked_by_stream_total",
        COUNTER,
        "Probe rounds that only TCP answered: UDP does not get through.",
        lambda p: _counted("probes acked by stream", p),
    ),
    _metric(
        "shoal_probes_failed_total", COUNTER, "Probe rounds without an answer.", lambda p: _counted("probes failed", p)
    ),
    _metric(
        "shoal_suspicions_total", COUNTER, "Suspicions that this node raised.", lambda p: _counted("accusations", p)
    ),
    _metric(
        "shoal_refutations_total", COUNTER, "Suspicions of this node that it refuted.", lambda p: _counted("refuted", p)
    ),
    _metric(
        "shoal_probe_round_trip_seconds",
        HISTOGRAM,
        "Time from a direct ping to its ack.",
        lambda p: (((), p.node.round_trips),),
        unit="seconds",
    ),
    _metric(
        "shoal_traffic_packets_total",
        COUNTER,
        "Packets of gossip by UDP, requests and replies by TCP.",
        lambda p: _traffic(p, "packets"),
        "transport",
        "direction",
    ),
    _metric(
        "shoal_traffic_bytes_total",
        COUNTER,
        "Bytes of gossip, without headers of IP, UDP and TCP.",
        lambda p: _traffic(p, "bytes"),
        "transport",
        "direction",
        unit="bytes",
    ),
    _metric("shoal_packets_dropped_total", COUNTER, "Dropped packets, by reason.", _drops, "reason"),
    _metric(
        "shoal_sends_failed_total",
        COUNTER,
        "Packets this machine refused to send.",
        lambda p: _counted("sends failed", p),
    ),
    _metric("shoal_streams_failed_total", COUNTER, "TCP requests that got no answer.", _streams, "reason"),
    _metric("shoal_news_queued", GAUGE, "Rows and sections that wait to be sent.", lambda p: one(p.node.queued)),
    _metric(
        "shoal_syncs_total",
        COUNTER,
        "Comparisons of whole tables with other nodes, by kind.",
        lambda p: by_key({_SYNCS[name]: count for name, count in p.node.counters.items() if name in _SYNCS}),
        "kind",
    ),
    _metric("shoal_protocol_events_total", COUNTER, "Further events of the protocol, by name.", _others, "event"),
    _metric(
        "shoal_loop_lag_seconds",
        HISTOGRAM,
        "Delay of timers, which shows how long the agent delays packets.",
        lambda p: (((), p.driver.timers.lateness),),
        unit="seconds",
    ),
    _metric(
        "shoal_tasks",
        GAUGE,
        "Tasks of the event loop, those of a host program included.",
        lambda _: one(trio.lowlevel.current_statistics().tasks_living),
    ),
    _metric("shoal_state_writes_total", COUNTER, "Writes of files of the state directory.", _writes, "outcome"),
    _metric("shoal_state_unwritten", GAUGE, "Files of the state directory whose last write failed.", _unwritten),
    _metric("shoal_claims_held", GAUGE, "Active claims on this node.", lambda p: one(len(p.claims.ledger))),
    _metric("shoal_claims_total", COUNTER, "Claims on this node, by outcome.", _claim_outcomes, "outcome"),
    _metric(
        "shoal_survey_seconds",
        GAUGE,
        "Duration of each probe in the last detection.",
        lambda p: by_key(p.own_record.survey_seconds),
        "probe",
        unit="seconds",
    ),
    _metric(
        "shoal_warnings", GAUGE, "Warnings of detection about this machine.", lambda p: one(len(p.own_record.warnings))
    ),
    _metric(
        "process_cpu_seconds_total",
        COUNTER,
        "CPU time of the agent, user plus system.",
        lambda _: one(process_facts.cpu_seconds()),
        unit="seconds",
    ),
    _metric("process_start_time_seconds", GAUGE, "Unix time of the start.", _start_time, unit="seconds"),
    _metric("process_resident_memory_bytes", GAUGE, "Resident memory.", lambda _: _memory("resident"), unit="bytes"),
    _metric("process_virtual_memory_bytes", GAUGE, "Virtual memory.", lambda _: _memory("virtual"), unit="bytes"),
    _metric("process_open_fds", GAUGE, "Open descriptors.", lambda _: _if_known(process_facts.open_descriptors())),
    _metric(
        "process_max_fds", GAUGE, "Limit of open descriptors.", lambda _: _if_known(process_facts.most_descriptors())
    ),
)
