"""A real Prometheus finds and scrapes all nodes from one address, and reads the alert rules and the dashboard."""

import json
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fake_nvidia import FakeDriver, gpu

pytestmark = [pytest.mark.root, pytest.mark.skipif(not shutil.which("prometheus"), reason="needs Debian's prometheus")]

DEPLOY = Path(__file__).parents[3] / "deploy"
READY = 'shoal_workers{name="chat",state="ready"}'
WANTED, SUPERVISED = 'shoal_workers_wanted{name="chat"}', 'shoal_supervised{name="chat"}'


def fetch(host, url, *options):
    """Returns status and body of a request from this host; status 0 without an answer."""
    line = [*host.within, "curl", "-sg", "--noproxy", "*", "-m", "20", "-w", "\n%{http_code}", *options, url]
    body, _, status = subprocess.run(line, capture_output=True, text=True, check=False).stdout.rpartition("\n")
    return int(status), body


@pytest.fixture
def prometheus(network, directory):
    """Starts Prometheus on a host of its own, and returns a function that evaluates an expression to values by node."""
    host, started = network.host("monitor"), []

    def query(expression):
        status, body = fetch(host, "http://127.0.0.1:9090/api/v1/query", "--data-urlencode", f"query={expression}")
        assert status in (0, 200, 503), f"{expression}: {body}"
        rows = json.loads(body)["data"]["result"] if status == 200 else ()
        return {row["metric"].get("node"): float(row["value"][1]) for row in rows}

    def start(url):
        job = {
            "job_name": "shoal",
            "http_sd_configs": [{"url": url, "refresh_interval": "1s"}],
            "relabel_configs": [{"source_labels": ["__meta_shoal_label_rack_row"], "target_label": "row"}],
        }
        workers = {"url": f"{url}/workers?name=chat", "refresh_interval": "1s"}
        settings = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(DEPLOY / "prometheus-rules.yml")],
            "scrape_configs": [job, {"job_name": "chat", "http_sd_configs": [workers]}],
        }
        (directory / "prometheus.yml").write_text(json.dumps(settings))
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:9090"]
        started.append(subprocess.Popen([*host.within, "prometheus", *flags], cwd=directory))
        return query

    yield start
    for process in started:
        process.kill()
        process.wait()


def test_prometheus_scrapes_three_nodes_from_one_address(network, on_host, prometheus, eventually):
    hosts = {name: network.host(name) for name in ("one", "two", "three", "silent")}
    addresses = {"one": ":7933", "two": f"{hosts['two'].v4}:9100", "three": "[::]:0", "silent": ""}
    labels = {"rack.row": 7, "gpu_count": 2, "gpu_vram_mb": 8192}
    one, _, three, _ = (
        on_host(name, gossip={"seeds": [hosts["one"].address]}, api={"metrics": address}, labels=labels).start()
        for name, address in addresses.items()
    )
    url = f"http://{hosts['one'].v4}:7933"
    eventually(lambda: fetch(hosts["two"], f"{url}/targets")[1].count('"targets"') == 3, "three targets")
    query = prometheus(f"{url}/targets")
    everybody = dict.fromkeys(("one", "two", "three"), 1)
    eventually(lambda: query('up{row="7"}') == everybody, "three scraped nodes")
    assert query('shoal_api_incidents_total{incident="connections turned away"}') == dict.fromkeys(everybody, 0)
    one.call("claim", {"claim_id": "half", "gpus": 0.5})
    claimed = {"one": 0.5, "two": 0, "three": 0}
    eventually(lambda: query('shoal_pool_claimed{pool="gpus"}') == claimed, "the claim to be scraped")
    for panel in json.loads((DEPLOY / "grafana-dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            query(re.sub(r"\$__(rate_interval|range)", "1m", target["expr"]).replace("$instance", ".*"))
    with (
        three.client() as client,
        client.published("chat", "s", "-", state="supervising", labels={"count": 2}),
        # The agent's own port stands in for a server that has metrics.
        client.published("chat", "w", f"{hosts['three'].v4}:{three.status()['metrics'].rpartition(':')[2]}"),
    ):
        eventually(lambda: query('up{job="chat",name="chat"}') == {"three": 1}, "the worker to be scraped")
        eventually(lambda: query('ALERTS{alertname="ShoalTooFewWorkers",name="chat"}'), "the alert about 1 of 2")
        three.kill()
    eventually(lambda: one.states()["three"] == "dead", "the death of a node")
    eventually(lambda: query('ALERTS{alertname="ShoalAgentDown"}') == {"three": 1}, "the alert about the dead node")
    eventually(lambda: query('ALERTS{alertname="ShoalServiceDown",name="chat"}'), "the alert about its service")
    assert fetch(hosts["two"], f"{url}/targets")[1].count('"targets"') == 3


def test_the_metrics_port_is_read_only_and_serves_no_api_call(network, on_host):
    agent = on_host("one", api={"metrics": "7933"}).start().ready()
    other, url = network.host("other"), f"http://{network.hosts['one'].v4}:7933"
    assert agent.status()["metrics"] == "0.0.0.0:7933"
    for path in ("metrics", "healthz", "readyz", "targets", "targets/workers"):
        assert fetch(other, f"{url}/{path}")[0] == 200
        assert fetch(other, f"{url}/{path}", "-X", "POST")[0] == 405
    for path in ("", "v1/members", "v1/openapi.json", "v1/cordon"):
        assert {fetch(other, f"{url}/{path}", "-X", method)[0] for method in ("GET", "POST")} == {404}
    assert fetch(other, f"{url}/metrics", "-H", f"X-Long: {'x' * 100_000}")[0] == 431
    assert fetch(other, f"{url}/metrics", "-H", "Origin: http://example.com")[0] == 403
    assert agent.status()["schedulable"] == "yes"


def test_metrics_show_pools_gpus_and_waiters(network, on_host, directory, eventually):
    devices = [gpu("GPU-a", mb=8192, utilisation=90), gpu("GPU-b", mb=8192, used=6144), gpu("GPU-c", mb=8192)]
    driver = FakeDriver(directory / "driver", *devices)
    agent = on_host("one", api={"metrics": "7933"}, detect={"enabled": True}, resources={"matlab": 4})
    agent.start(**driver.environment).ready()

    def scrape():
        return fetch(network.hosts["one"], "http://127.0.0.1:7933/metrics")[1]

    def values():
        pairs = (line.rsplit(" ", 1) for line in scrape().splitlines() if not line.startswith("#"))
        return {name.removeprefix("shoal_"): float(value) for name, value in pairs}

    agent.call(
        "claim", {"claim_id": "a", "gpus": ["GPU-a"], "cpus": 0.5, "memory": "16MiB", "resources": {"matlab": 1}}
    )
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(agent.call, "reserve", {"claim_id": "b", "gpus": 2, "wait_s": 40}, 60)
        found = eventually(lambda: (now := values())["longest_wait_seconds"] > 0 and now, "a waiter")
        agent.call("release", {"claim_id": "a"})
        assert waiter.result()["ok"]
    expected = {
        'pool_size{pool="gpus"}': 3, 'pool_claimed{pool="gpus"}': 1, 'pool_foreign{pool="gpus"}': 1,
        'pool_available{pool="gpus"}': 1, 'pool_claimed{pool="cpus"}': 0.5, 'pool_claimed{pool="memory"}': 16 << 20,
        'pool_available{pool="matlab"}': 3, 'gpus{state="busy"}': 1, 'gpu_claimed_ratio{gpu="0"}': 1,
        'gpu_utilisation_ratio{gpu="0"}': 0.9, 'gpu_memory_used_bytes{gpu="1"}': 6 << 30,
        'gpu_memory_available_bytes{gpu="1"}': 2 << 30, "waiters": 1, "gpu_fault": 0,
    }  # fmt: skip
    assert {name: found.get(name) for name in expected} == expected
    linted = subprocess.run(
        ["promtool", "check", "metrics"], input=scrape(), capture_output=True, text=True, check=False
    )
    assert linted.returncode == 0, linted.stdout + linted.stderr


@pytest.mark.parametrize(
    ("alert", "series"),
    [
        ("ShoalClientsTurnedAway", {'shoal_api_incidents_total{incident="connections turned away"}': "0x65 9x10"}),
        ("ShoalGpuFault", {"shoal_gpu_fault": "1x70"}),
        ("ShoalGpuFaulty", {"shoal_gpu_fault": "1x70", 'shoal_gpu_faulty{gpu="0",reason="needs a reset"}': "1x70"}),
        ("ShoalServiceDown", {READY: "0x70", WANTED: "2x70", SUPERVISED: "1x70"}),
        (None, {READY: "0x70", WANTED: "0x70", SUPERVISED: "1x70"}),  # an on-demand service sleeps
        ("ShoalTooFewWorkers", {READY: "1x70", WANTED: "2x70", SUPERVISED: "1x70"}),
        ("ShoalNoSupervisor", {READY: "1x70", SUPERVISED: "0x70", 'shoal_workers{name="plain",state="ready"}': "0x70"}),
        ("ShoalServiceGone", {READY: "1x30", WANTED: "1x30", SUPERVISED: "1x30"}),
        ("ShoalLongWait", {"shoal_longest_wait_seconds": "20000+60x70"}),
        ("ShoalGpuUsedWithoutClaim", {'shoal_gpus{state="busy"}': "1x70", "shoal_waiters": "1x70"}),
        (
            "ShoalGpuClaimedAndIdle",
            {
                'shoal_gpu_claimed_ratio{gpu="0"}': "1x70",
                'shoal_gpu_utilisation_ratio{gpu="0"}': "0x70",
                "shoal_waiters": "1x70",
            },
        ),
        (
            "ShoalMemoryUsedWithoutClaim",
            {'shoal_pool_foreign{pool="memory"}': "95x70", 'shoal_pool_size{pool="memory"}': "100x70"},
        ),
    ],
)
def test_each_fault_fires_only_its_own_prometheus_alert(alert, series, tmp_path):
    """The series are in the notation of promtool: `1x70` is the value 1 for 70 minutes."""
    firing = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "68m", "exp_samples": firing}
        ],
    }
    (tmp_path / "case.yml").write_text(
        json.dumps({"rule_files": [str(DEPLOY / "prometheus-rules.yml")], "tests": [case]})
    )
    done = subprocess.run(
        ["promtool", "test", "rules", tmp_path / "case.yml"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
