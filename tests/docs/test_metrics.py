"""Alert rules and the dashboard use only metrics and labels that exist. Names follow Prometheus' conventions."""

import ast
import json
import re
from pathlib import Path

import pytest
import yaml
from shoal.agent.api.http import api_metrics, service_metrics
from shoal.agent.api.metrics.metric import MetricKind
from shoal.agent.daemon import capacity_metrics, metrics

TREE = Path(__file__).parents[2]
MODULES = capacity_metrics, service_metrics, metrics, api_metrics
METRICS = {metric.name: metric for module in MODULES for metric in module.METRICS}
# Prometheus adds this metric and these labels itself.
NOT_OURS = {"up"}
OF_THE_SCRAPE = {"job", "instance", "node"}
_NAME = re.compile(r"\b(?:shoal|process)_[a-z_]+|\bup\b")
_SELECTED = re.compile(r"(\b[a-z_]+)\{([^}]*)\}")
_GROUPED = re.compile(r"\bby \(([^)]*)\)")


def rules():
    found = yaml.safe_load((TREE / "deploy/prometheus-rules.yml").read_text(encoding="utf-8"))
    return [rule for group in found["groups"] for rule in group["rules"]]


def panels():
    return json.loads((TREE / "deploy/grafana-dashboard.json").read_text(encoding="utf-8"))["panels"]


def expressions():
    yield from (rule["expr"] for rule in rules())
    yield from (target["expr"] for panel in panels() for target in panel["targets"])


def metric_of(name):
    """Returns the metric that a name in an expression refers to. A histogram has three such names."""
    found = METRICS.get(name)
    if found is None and (base := re.sub(r"_(bucket|count|sum)$", "", name)) != name:
        found = METRICS.get(base)
        return found if found is not None and found.kind is MetricKind.HISTOGRAM else None
    return found


@pytest.mark.parametrize("expression", [*expressions()])
def test_alert_and_dashboard_queries_use_only_existing_metrics_and_labels(expression):
    names = set(_NAME.findall(expression)) - NOT_OURS
    assert {name for name in names if metric_of(name) is None} == set()
    grouped = {label.strip() for labels in _GROUPED.findall(expression) for label in labels.split(",")}
    for name, selectors in _SELECTED.findall(expression):
        if name in NOT_OURS:
            continue
        labels = set(re.findall(r"([a-z_]+)\s*[=!]", selectors)) - OF_THE_SCRAPE
        assert labels <= set(metric_of(name).labels), name
    known = {"le", *OF_THE_SCRAPE, *(label for name in names for label in metric_of(name).labels)}
    assert grouped <= known


@pytest.mark.parametrize("expression", [*expressions()])
def test_alert_and_dashboard_queries_read_counters_through_rate_or_increase(expression):
    """The value of a counter depends on the age of the agent and falls to 0 at a restart."""
    for name in _NAME.findall(expression):
        metric = metric_of(name)
        if metric is not None and (metric.kind is MetricKind.COUNTER or name.endswith("_bucket")):
            assert re.search(rf"(rate|increase)\({name}[{{\[]", expression), name


def test_each_alert_has_a_summary_a_todo_and_a_severity():
    names = [rule["alert"] for rule in rules()]
    assert len(set(names)) == len(names) > 10
    for rule in rules():
        assert set(rule["annotations"]) == {"summary", "todo"}
        assert rule["labels"]["severity"] in {"warning", "critical"}


def test_dashboard_shows_all_required_metrics_in_panels_at_distinct_positions():
    shown = {name for panel in panels() for target in panel["targets"] for name in _NAME.findall(target["expr"])}
    without = {
        "shoal_build_info", "shoal_gpu_info", "shoal_joined", "shoal_warnings", "shoal_protocol_events_total",
        "process_start_time_seconds", "process_virtual_memory_bytes",
    }  # fmt: skip
    missing = METRICS.keys() - without - {metric_of(name).name for name in shown}
    assert not missing, "show them in a panel of deploy/grafana-dashboard.json"
    places = [(panel["gridPos"]["x"], panel["gridPos"]["y"]) for panel in panels()]
    assert len(set(places)) == len(places)


@pytest.mark.parametrize("metric", METRICS.values(), ids=METRICS)
def test_metric_names_follow_the_prometheus_conventions(metric):
    assert re.fullmatch(r"(shoal|process)_[a-z]+(_[a-z]+)*", metric.name)
    assert metric.name.endswith("_total") == (metric.kind is MetricKind.COUNTER)
    if metric.unit:
        assert metric.name.removesuffix("_total").endswith(f"_{metric.unit}")
    assert metric.help.endswith(".")
    assert "le" not in metric.labels


def counted_texts(folder):
    """Yields the constant texts that the source passes to a function named count, or uses as a key of `counters`."""
    for path in (TREE / folder).rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and re.search(
                r"core\.count$|api\.increment_counter$|\._count(_failure)?$", ast.unparse(node.func)
            ):
                given = node.args[0]
            elif isinstance(node, ast.Subscript) and ast.unparse(node.value).endswith(".counters"):
                given = node.slice
            else:
                continue
            choices = (given.body, given.orelse) if isinstance(given, ast.IfExp) else (given,)
            yield from (choice.value for choice in choices if isinstance(choice, ast.Constant))


def test_every_counter_is_declared_so_that_it_is_exported_from_zero():
    of_gossip = {*counted_texts("gossip"), *counted_texts("agent/net")}
    assert "streams: too slow" in of_gossip
    assert of_gossip <= set(metrics.KNOWN_COUNTERS), "add them to agent/daemon/counter_names.py"
    assert set(counted_texts("agent/api")) == set(api_metrics.INCIDENTS)
