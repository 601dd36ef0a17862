"""Prometheus metrics about the agent's gossip, state files, claims and process.

The values are read from the agent's components at each request. A metric whose value is unknown is left out.
`handle.py` imports this module at the first request for metrics.

To add a metric, add an entry to `METRICS`; a name that ends in `_total` is a counter. Then copy the last panel of
`deploy/grafana-dashboard.json`, with a new `id` and a free `gridPos`.

A mere count of events needs no metric of its own. In an API call, write `request.api.increment_counter("text")`, and
list the text in `INCIDENTS` of `api/http/api_metrics.py`. In `gossip/`, write `core.count("text")`, and list the text
in `daemon/counter_names.py`.
"""

import contextlib
import os
import resource
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import trio

from ...gossip.values.effects import ChangeKind
from ...gossip.values.histogram import Histogram
from ...placement.nodes.node_record import NodeState
from .. import __version__
from ..api.metrics.metric import (
    Metric,
    MetricKind,
    MetricSample,
    declare_metric,
    samples_labelled_by_key,
    unlabelled_sample,
)
from ..protocol.evictions import EvictionRule
from .counter_names import OTHER_COUNTERS
from .parts import AgentParts

# Maps the name of a gossip counter of dropped packets to the `reason` label of `shoal_packets_dropped_total`.
_DROP_REASON_BY_COUNTER = {
    "packets over the limit of their source": "rate limit",
    "packets of unknown senders": "unknown sender",
    "datagrams dropped after an absence": "after an absence",
    "stream messages in datagrams": "stream message",
}
_REFUSED_PREFIX = "refused: "
_MALFORMED_PREFIX = "malformed: "
_TCP_FAILURE_PREFIX = "streams: "
# Maps each gossip counter that is exported as a separate metric to that metric's name and help text.
_METRIC_BY_COUNTER = {
    "probes sent": ("shoal_probes_sent_total", "Probe rounds that this node started."),
    "probes acked": ("shoal_probes_acked_total", "Probe rounds that were acknowledged over UDP."),
    "probes acked by stream": (
        "shoal_probes_acked_by_stream_total",
        "Probe rounds that only TCP answered: UDP does not get through.",
    ),
    "probes failed": ("shoal_probes_failed_total", "Probe rounds without an answer."),
    "accusations": ("shoal_suspicions_total", "Suspicions that this node raised."),
    "refuted": ("shoal_refutations_total", "Suspicions against this node that it refuted."),
    "sends failed": ("shoal_sends_failed_total", "Packets this machine refused to send."),
}
_TRAFFIC_LABELS = ("transport", "direction")
# Maps the name of a gossip counter of anti-entropy syncs to the `kind` label of `shoal_syncs_total`.
_SYNC_KIND_BY_COUNTER = {
    "syncs asked": "asked",
    "syncs served": "served",
    "joins served": "join served",
    "syncs by pages": "by datagrams",
    "syncs refused busy": "refused busy",
}
KNOWN_COUNTERS = (*_DROP_REASON_BY_COUNTER, *_METRIC_BY_COUNTER, *_SYNC_KIND_BY_COUNTER, *OTHER_COUNTERS)


def _gossip_counters_including_zeros(parts: AgentParts) -> dict[str, int]:
    """Returns gossip's event counters by name, including known counters that are still 0."""
    return {**dict.fromkeys(KNOWN_COUNTERS, 0), **parts.gossip_counters}


def _count_members_by_state(parts: AgentParts) -> Iterator[MetricSample]:
    states = Counter(record.state for record in parts.roster.view)
    return (((state.value,), states[state]) for state in NodeState)


def _read_member_change_counts(parts: AgentParts) -> Iterator[MetricSample]:
    return (((change.value,), parts.node.changes.get(change, 0)) for change in ChangeKind)


def _read_packet_counts(parts: AgentParts) -> Iterator[MetricSample]:
    return ((labels, traffic.packets) for labels, traffic in parts.driver.traffic.items())


def _read_traffic_bytes(parts: AgentParts) -> Iterator[MetricSample]:
    return ((labels, traffic.bytes) for labels, traffic in parts.driver.traffic.items())


def _packet_drop_reason_for_counter(counter_name: str) -> str:
    """Returns the drop reason if this gossip counter counts dropped packets, and "" for any other counter."""
    if counter_name.startswith(_MALFORMED_PREFIX):
        # Use one reason for all malformed packets, regardless of which part of the packet was invalid.
        return "malformed"
    if counter_name.startswith(_REFUSED_PREFIX):
        return counter_name.removeprefix(_REFUSED_PREFIX)
    return _DROP_REASON_BY_COUNTER.get(counter_name, "")


def _read_dropped_packets(parts: AgentParts) -> Iterator[MetricSample]:
    dropped: Counter[str] = Counter()
    for counter, count in _gossip_counters_including_zeros(parts).items():
        if reason := _packet_drop_reason_for_counter(counter):
            dropped[reason] += count
    return samples_labelled_by_key(dropped)


def _read_anti_entropy_sync_counts(parts: AgentParts) -> Iterator[MetricSample]:
    return samples_labelled_by_key(
        {
            _SYNC_KIND_BY_COUNTER[counter]: count
            for counter, count in _gossip_counters_including_zeros(parts).items()
            if counter in _SYNC_KIND_BY_COUNTER
        }
    )


def _read_other_gossip_counters(parts: AgentParts) -> Iterator[MetricSample]:
    """Yields the gossip counters that no other metric exports."""
    for counter, count in sorted(_gossip_counters_including_zeros(parts).items()):
        if not (
            counter in _METRIC_BY_COUNTER
            or counter in _SYNC_KIND_BY_COUNTER
            or counter.startswith(_TCP_FAILURE_PREFIX)
            or _packet_drop_reason_for_counter(counter)
        ):
            yield (counter,), count


def _read_tcp_failures(parts: AgentParts) -> Iterator[MetricSample]:
    counters = _gossip_counters_including_zeros(parts).items()
    return samples_labelled_by_key(
        {name[len(_TCP_FAILURE_PREFIX) :]: count for name, count in counters if name.startswith(_TCP_FAILURE_PREFIX)}
    )


def _read_state_write_counts(parts: AgentParts) -> Iterator[MetricSample]:
    if parts.state is not None:
        yield ("ok",), parts.state.write_counts[True]
        yield ("failed",), parts.state.write_counts[False]


def _count_unwritten_state_files(parts: AgentParts) -> Iterator[MetricSample]:
    if parts.state is not None:
        yield (), len(parts.state.write_errors)


def _read_claim_counts_by_outcome(parts: AgentParts) -> Iterator[MetricSample]:
    return (
        ((outcome,), parts.claims.outcomes.counts[outcome])
        for outcome in ("granted", "denied", "released", "expired", "lost")
    )


def _read_evictions_by_rule(parts: AgentParts) -> Iterator[MetricSample]:
    return (((rule.value,), parts.claims.outcomes.evictions[rule]) for rule in EvictionRule)


def _read_lost_gpu_seconds_by_rule(parts: AgentParts) -> Iterator[MetricSample]:
    return (((rule.value,), round(parts.claims.outcomes.lost_gpu_seconds[rule], 1)) for rule in EvictionRule)


def _read_process_start_time(parts: AgentParts) -> tuple[MetricSample]:
    # Compute the start time as the current time minus the uptime. Use a clock that never jumps, because a change of the
    # system time would otherwise shift this metric, and look like a restart.
    return unlabelled_sample(round(parts.clock.unix() - (time.monotonic() - parts.started_at), 3))


def _read_process_cpu_seconds(_parts: AgentParts) -> tuple[MetricSample]:
    times = os.times()
    return unlabelled_sample(times.user + times.system)


def _read_statm_bytes(column: int) -> Iterator[MetricSample]:
    """Yields a column of proc_pid_statm(5) in bytes. Column 0 is virtual memory, 1 is resident memory."""
    with contextlib.suppress(OSError, ValueError):
        pages = Path("/proc/self/statm").read_text(encoding="ascii").split()
        yield (), int(pages[column]) * resource.getpagesize()


def _count_open_descriptors(_parts: AgentParts) -> Iterable[MetricSample]:
    for directory in ("/proc/self/fd", "/dev/fd"):
        with contextlib.suppress(OSError):
            # Subtract 1 for the descriptor that is open only to list the directory.
            return unlabelled_sample(sum(1 for _ in Path(directory).iterdir()) - 1)
    return ()


def _read_descriptor_limit(_parts: AgentParts) -> Iterable[MetricSample]:
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return () if limit == resource.RLIM_INFINITY else unlabelled_sample(limit)


def _define_gossip_counter_metric(counter_name: str) -> Metric[AgentParts]:
    return declare_metric(
        *_METRIC_BY_COUNTER[counter_name], lambda parts: unlabelled_sample(parts.node.counters.get(counter_name, 0))
    )


def _define_seconds_histogram(name: str, help_text: str, read: Callable[[AgentParts], Histogram]) -> Metric[AgentParts]:
    return Metric(name=name, kind=MetricKind.HISTOGRAM, help=help_text, unit="seconds", read=lambda p: [((), read(p))])


METRICS: tuple[Metric[AgentParts], ...] = (
    declare_metric("shoal_build_info", "Version of the agent; always 1.", lambda _: (((__version__,), 1),), "version"),
    declare_metric("shoal_members", "Known nodes, including this node, by state.", _count_members_by_state, "state"),
    declare_metric(
        "shoal_members_missed",
        "Nodes that died between a day and a week ago, or that this agent has not seen since its restart.",
        lambda p: unlabelled_sample(0 if p.peers is None else len(p.peers.missing_peers())),
    ),
    declare_metric(
        "shoal_member_changes_total",
        "Member changes that this node saw, by kind.",
        _read_member_change_counts,
        "change",
    ),
    declare_metric(
        "shoal_isolated",
        "1 while this node has lost contact with all others; 0 if it has had none since its start.",
        lambda p: unlabelled_sample(int(p.node.isolated)),
    ),
    declare_metric(
        "shoal_unreachable",
        "1 while other nodes cannot reach this node at its address.",
        lambda p: unlabelled_sample(int(bool(p.unreachable_reason))),
    ),
    declare_metric(
        "shoal_joined",
        "1 once this agent has synced with another node, or if its only seed is itself.",
        lambda p: unlabelled_sample(int(p.node.joined)),
    ),
    declare_metric(
        "shoal_health_score",
        "Lifeguard's local health score: 0 is good, 8 is worst.",
        lambda p: unlabelled_sample(p.node.health),
    ),
    *map(_define_gossip_counter_metric, _METRIC_BY_COUNTER),
    _define_seconds_histogram(
        "shoal_probe_round_trip_seconds", "Time from a direct ping to its ack.", lambda p: p.node.round_trips
    ),
    declare_metric(
        "shoal_traffic_packets_total",
        "Gossip packets (UDP), and gossip requests and replies (TCP).",
        _read_packet_counts,
        *_TRAFFIC_LABELS,
    ),
    declare_metric(
        "shoal_traffic_bytes_total",
        "Gossip bytes, without IP, UDP and TCP headers.",
        _read_traffic_bytes,
        *_TRAFFIC_LABELS,
    ),
    declare_metric("shoal_packets_dropped_total", "Dropped packets, by reason.", _read_dropped_packets, "reason"),
    declare_metric("shoal_streams_failed_total", "Incoming TCP connections that failed.", _read_tcp_failures, "reason"),
    declare_metric(
        "shoal_news_queued",
        "Member updates and sections that wait to be sent.",
        lambda p: unlabelled_sample(p.node.queued),
    ),
    declare_metric(
        "shoal_syncs_total",
        "Anti-entropy syncs of the member table with other nodes, by kind.",
        _read_anti_entropy_sync_counts,
        "kind",
    ),
    declare_metric(
        "shoal_protocol_events_total",
        "Protocol events that no other metric counts, by name.",
        _read_other_gossip_counters,
        "event",
    ),
    _define_seconds_histogram(
        "shoal_loop_lag_seconds",
        "Delay of timers, which shows how long the agent delays packets.",
        lambda p: p.driver.timers.lateness,
    ),
    declare_metric(
        "shoal_tasks",
        "Tasks in the event loop, including the tasks of a host program.",
        lambda _: unlabelled_sample(trio.lowlevel.current_statistics().tasks_living),
    ),
    declare_metric(
        "shoal_state_writes_total",
        "File writes in the state directory, by outcome.",
        _read_state_write_counts,
        "outcome",
    ),
    declare_metric(
        "shoal_state_unwritten", "Files in the state directory whose last write failed.", _count_unwritten_state_files
    ),
    declare_metric(
        "shoal_claims_held", "Active claims on this node.", lambda p: unlabelled_sample(len(p.claims.ledger))
    ),
    declare_metric("shoal_claims_total", "Claims on this node, by outcome.", _read_claim_counts_by_outcome, "outcome"),
    declare_metric("shoal_evictions_total", "Claims evicted from this node, by rule.", _read_evictions_by_rule, "rule"),
    declare_metric(
        "shoal_evicted_gpu_seconds_total",
        "GPU time of evicted work, which is lost unless it was saved, by rule.",
        _read_lost_gpu_seconds_by_rule,
        "rule",
    ),
    declare_metric(
        "shoal_survey_seconds",
        "Duration of each probe in the last detection.",
        lambda p: samples_labelled_by_key(p.own_record.probe_seconds),
        "probe",
    ),
    declare_metric(
        "shoal_warnings",
        "Current detection warnings about this machine.",
        lambda p: unlabelled_sample(len(p.own_record.warnings)),
    ),
    declare_metric(
        "process_cpu_seconds_total", "CPU time of the agent's process, user plus system.", _read_process_cpu_seconds
    ),
    declare_metric("process_start_time_seconds", "Unix time at which the agent started.", _read_process_start_time),
    declare_metric(
        "process_resident_memory_bytes", "Resident memory of the agent's process.", lambda _: _read_statm_bytes(1)
    ),
    declare_metric(
        "process_virtual_memory_bytes", "Virtual memory of the agent's process.", lambda _: _read_statm_bytes(0)
    ),
    declare_metric("process_open_fds", "Open file descriptors.", _count_open_descriptors),
    declare_metric("process_max_fds", "Limit of open file descriptors.", _read_descriptor_limit),
)
