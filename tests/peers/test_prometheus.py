"""Debian's Prometheus scrapes a three-broker cluster. Run with `tools/test peers`.

The package is unpacked and not installed, because installing it starts a service that listens on
all addresses. If apt cannot locate it, run `apt-get update` first.
"""

import json
import re
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import urlencode

import pytest

from ringlog.client import BatchProducer, Consumer, TopicExists
from ringlog.tools.launch.local_cluster import LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from ringlog.tools.launch.signals import child_preexec_fn
from tests.features.metrics.scraping import get, metrics_address, scrape_when
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic, read
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import until
from tests.repo.source_tree import ROOT

pytestmark = [pytest.mark.peers, pytest.mark.cluster]

DEPLOY = ROOT / "deploy"


def run(*words, **options):
    done = subprocess.run(words, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """The directory with `prometheus` and `promtool`."""
    folder = tmp_path_factory.mktemp("prometheus")
    # From Debian 13 on, promtool is a package of its own.
    for name in ("prometheus", "promtool"):
        if not (folder / "usr/bin" / name).exists():
            run("apt-get", "download", name, cwd=folder)
            run("dpkg", "--extract", *folder.glob(f"{name}_*.deb"), folder)
    return folder / "usr/bin"


class Prometheus:
    def __init__(self, address):
        self.address = address

    def api(self, path, **query):
        status, text = get(self.address, f"/api/v1/{path}?{urlencode(query)}")
        assert status == 200, text
        return json.loads(text)["data"]

    def values(self, query):
        return [float(row["value"][1]) for row in self.api("query", query=query)["result"]]

    def wait_for(self, query, value):
        self._until(lambda: self.values(query) == [value], lambda: (query, self.values(query)))

    def firing(self):
        alerts = self.api("alerts")["alerts"]
        return {one["labels"]["alertname"]: one for one in alerts if one["state"] == "firing"}

    def wait_for_alerts(self, firing=(), resolved=()):
        def reached():
            names = self.firing().keys()
            return names >= set(firing) and names.isdisjoint(resolved)

        self._until(reached, self.firing)
        return self.firing()

    def _until(self, condition, what):
        until(lambda: condition() or time.sleep(0.2), what)


@contextmanager
def running_prometheus(programs, folder, targets):
    """Run the files of deploy/ with these targets. Only the intervals and delays are shortened."""
    rules = re.sub(r"for: \w+", "for: 2s", (DEPLOY / "alerts.yml").read_text())
    rules = rules.replace("(ringlog_group_lag_seconds) > 300", "(ringlog_group_lag_seconds) > 3")
    (folder / "alerts.yml").write_text(rules)
    config = (DEPLOY / "prometheus.yml").read_text().replace("15s", "2s")
    config = re.sub(r"targets: .*", f"targets: {json.dumps(targets)}", config)
    (folder / "prometheus.yml").write_text(config)
    address = f"{HOST}:{free_port()}"
    words = [programs / "prometheus", f"--web.listen-address={address}"]
    words += [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/tsdb"]

    def is_ready():
        assert process.poll() is None, "Prometheus has exited"
        with suppress(ConnectionError):
            return get(address, "/-/ready")[0] == 200

    with subprocess.Popen(words, preexec_fn=child_preexec_fn()) as process:  # noqa: PLW1509 no locks
        try:
            until(is_ready, "Prometheus is ready")
            yield Prometheus(address)
        finally:
            process.kill()


def test_promtool_accepts_the_configuration_the_rules_and_the_metrics(programs, tmp_path):
    checked = run(programs / "promtool", "check", "config", DEPLOY / "prometheus.yml")
    alerts = (DEPLOY / "alerts.yml").read_text().count("- alert:")
    assert f" {alerts} rules found" in checked
    with InProcessBroker(tmp_path, metrics_listen=f"{HOST}:0") as broker:
        make_topic(broker.address, "orders", records=1)
        Consumer("orders", group_id="billing", bootstrap_servers=broker.address).close()
        _, text = get(broker.server.metrics_endpoint, "/metrics")
    assert 'ringlog_group_lag_seconds{group="billing",topic="orders"}' in text
    run(programs / "promtool", "check", "metrics", input=text)


def test_alerts_fire_for_a_lagging_group_and_a_killed_broker(programs, tmp_path, zookeeper):
    options = ["--metrics-listen", f"{HOST}:0"]
    with LocalCluster(tmp_path, zookeeper.hosts, options=options) as cluster:
        targets = [metrics_address(broker) for broker in cluster.brokers]
        with running_prometheus(programs, tmp_path, targets) as prometheus:
            prometheus.wait_for("sum(ringlog_zookeeper_connected)", 3)
            with cluster.admin() as admin:
                admin.create_topic("orders", 3, 3)
            check_lagging_group(cluster, prometheus)
            check_dashboard(prometheus)
            check_killed_brokers(cluster, prometheus, targets)
    assert all("please report it" not in broker.log() for broker in cluster.brokers)


def test_the_lag_alert_fires_while_no_mirror_runs(programs, tmp_path):
    with Pair(tmp_path, metrics_listen=f"{HOST}:0") as pair:
        make_topic(pair.first.address, "orders", records=3)
        targets = [str(site.broker.server.metrics_endpoint) for site in (pair.first, pair.second)]
        with running_prometheus(programs, tmp_path, targets) as prometheus:
            with pair.mirror():
                prometheus.wait_for('ringlog_mirror_lag_seconds{topic="orders"} < bool 5', 1)
                prometheus.wait_for_alerts(resolved=["RinglogMirrorLagging"])
            alert = prometheus.wait_for_alerts(["RinglogMirrorLagging"])["RinglogMirrorLagging"]
            summary = alert["annotations"]["summary"]
            assert re.fullmatch(r"The standby's copy of orders is [\d.]+s behind", summary)
            with pair.mirror():
                prometheus.wait_for_alerts(resolved=["RinglogMirrorLagging"])
            rules = [rule for group in prometheus.api("rules")["groups"] for rule in group["rules"]]
    shipped = re.findall(r"- alert: (\w+)", (DEPLOY / "alerts.yml").read_text())
    assert {rule["name"]: rule["health"] for rule in rules} == dict.fromkeys(shipped, "ok")


def check_lagging_group(cluster, prometheus):
    settings = {"group_id": "billing", "bootstrap_servers": cluster.addresses}
    Consumer("orders", **settings).close()
    prometheus.wait_for("ringlog_group_lag_records", 0)
    prometheus.wait_for("sum(ringlog_partitions_under_replicated)", 0)
    prometheus.wait_for("sum(ringlog_controller)", 1)
    assert {"RinglogGroupLagging", "RinglogBrokerDown"}.isdisjoint(prometheus.firing())

    with BatchProducer(cluster.addresses) as producer:
        for number in range(30):
            producer.send("orders", b"x", partition=number % 3)
    alert = prometheus.wait_for_alerts(["RinglogGroupLagging"])["RinglogGroupLagging"]
    assert re.fullmatch(
        r"Group billing is [\d.]+s behind in orders", alert["annotations"]["summary"]
    )
    prometheus.wait_for("ringlog_group_lag_records", 30)
    prometheus.wait_for('sum(ringlog_retained_records{topic="orders"})', 30)
    prometheus.wait_for('sum(ringlog_records_in_total{topic="orders"})', 30)

    with Consumer("orders", **settings) as consumer:
        bad, *good = read(consumer, 30)
        consumer.reject(bad, "bad")
        for record in good:
            consumer.ack(record)
        consumer.commit()
    prometheus.wait_for_alerts(["RinglogDeadLettersPending"], resolved=["RinglogGroupLagging"])
    prometheus.wait_for("ringlog_dead_letters_pending", 1)
    with cluster.admin() as admin, pytest.raises(TopicExists):
        admin.create_topic("orders")  # so that the panel of errors has a series


def check_dashboard(prometheus):
    for panel in json.loads((DEPLOY / "grafana-dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$job", "ringlog").replace("$__rate_interval", "1m")
            if "ringlog_worker_" in query:  # no worker runs here, so only the syntax is checked
                assert prometheus.values(query) == []
            else:
                prometheus.wait_for(f"count({query}) > bool 0", 1)


def check_killed_brokers(cluster, prometheus, targets):
    cluster.kill_broker(1)
    alerts = prometheus.wait_for_alerts(
        ["RinglogBrokerDown", "RinglogPartitionsUnderReplicated"],
        resolved=["RinglogPartitionsLeaderless"],
    )
    prometheus.wait_for(
        f'ALERTS{{alertstate="firing", instance="{targets[0]}", severity="critical"}}', 1
    )
    assert "is down" in alerts["RinglogBrokerDown"]["annotations"]["summary"]
    prometheus.wait_for("min(ringlog_peers_unreachable)", 1)
    prometheus.wait_for("ringlog_dead_letters_pending", 1)

    cluster.kill_broker(2)
    prometheus.wait_for_alerts(["RinglogPartitionsLeaderless"])
    assert get(targets[2], "/metrics")[0] == 200
    rules = [rule for group in prometheus.api("rules")["groups"] for rule in group["rules"]]
    assert {rule["health"] for rule in rules} == {"ok"}

    cluster.start()
    prometheus.wait_for("max(ringlog_partitions_leaderless)", 0)
    for broker in cluster.brokers:  # Prometheus does not know the restarted brokers' new ports
        scrape_when(metrics_address(broker), "partitions_under_replicated", 0)
    prometheus.wait_for_alerts(
        resolved=["RinglogPartitionsLeaderless", "RinglogPartitionsUnderReplicated"]
    )


def evaluate_rules(programs, folder, series, **expectations):
    """Run the unchanged rules over `series`, which have a sample each minute."""
    rows = [{"series": name, "values": values} for name, values in series.items()]
    case = {"interval": "1m", "input_series": rows, **expectations}
    suite = {"rule_files": [str(DEPLOY / "alerts.yml")], "tests": [case]}
    (folder / "suite.yml").write_text(json.dumps(suite))
    run(programs / "promtool", "test", "rules", folder / "suite.yml")


def firing_by(labels, at, *expected):
    query = f'count by ({labels}) (ALERTS{{alertstate="firing"}})'
    samples = [{"labels": one, "value": 1} for one in expected]
    return [{"expr": query, "eval_time": at, "exp_samples": samples}]


def test_only_unexpected_answers_raise_the_error_alert(programs, tmp_path):
    answers = {
        "creates": ("create_topic", "topic_exists"),
        "looks-for-a-group": ("describe_group", "unknown_group"),
        "looks-for-a-topic": ("describe_topic", "unknown_topic"),
        "stands-by": ("join_group", "group_taken"),
        "leaves": ("group_heartbeat", "unknown_member"),
        "full": ("produce", "disk_full"),
        "misspelled": ("produce", "unknown_topic"),
    }
    series = {
        f'ringlog_requests_total{{instance="{name}", api="{api}", error="{error}"}}': "0+10x30"
        for name, (api, error) in answers.items()
    }
    expected = firing_by("instance", "30m", '{instance="full"}', '{instance="misspelled"}')
    evaluate_rules(programs, tmp_path, series, promql_expr_test=expected)


def test_only_a_long_pause_raises_an_alert(programs, tmp_path):
    series = {
        'ringlog_group_paused_members{group="long"}': "0+0x5 1+0x5",
        'ringlog_group_paused_members{group="short"}': "0+0x8 1+0x2",
    }
    expected = firing_by("group", "10m", '{group="long"}')
    evaluate_rules(programs, tmp_path, series, promql_expr_test=expected)


def test_a_lag_that_stays_unknown_raises_an_alert(programs, tmp_path):
    series = {
        'ringlog_group_unknown_partitions{instance="a", group="no-end"}': "1+0x10",
        'ringlog_group_unknown_partitions{instance="a", group="election"}': "0+0x8 1+0x1",
        'ringlog_group_lag_records{instance="a", group="no-age"}': "7+0x10",
        'ringlog_group_unknown_partitions{instance="a", group="known"}': "0+0x10",
        'ringlog_group_lag_records{instance="a", group="known"}': "7+0x10",
        'ringlog_group_lag_seconds{instance="a", group="known"}': "0+0x10",
        'ringlog_group_series_omitted{instance="a"}': "0+0x10",
        'ringlog_group_lag_records{instance="b", group="omitted"}': "7+0x10",
        'ringlog_group_series_omitted{instance="b"}': "1+0x10",
    }
    expected = firing_by("group", "10m", '{group="no-end"}', '{group="no-age"}')
    evaluate_rules(programs, tmp_path, series, promql_expr_test=expected)


def test_a_backup_that_does_not_expire_raises_an_alert(programs, tmp_path):
    series = {
        'ringlog_backup_expiry_suspended{job="copied", instance="controller"}': "1+0x20",
        'ringlog_backup_expiry_suspended{job="copied", instance="other"}': "0+0x20",
        'ringlog_backup_expiry_suspended{job="claimed"}': "1+0x15 0+0x5",
    }
    expected = firing_by("job", "20m", '{job="copied"}')
    evaluate_rules(programs, tmp_path, series, promql_expr_test=expected)


def test_lost_records_are_critical_unless_the_group_is_abandoned(programs, tmp_path):
    members = {"busy": "1+0x1500", "crashed": "1+0x1200 0+0x300", "it's old": "1 0+0x1500"}
    series = {}
    for group, values in members.items():
        series[f'ringlog_group_members{{group="{group}"}}'] = values
        series[f'ringlog_group_lost_records_total{{group="{group}", topic="t"}}'] = "0+1x1500"
    expected = firing_by(
        "group, severity",
        "25h",
        '{group="busy", severity="critical"}',
        '{group="crashed", severity="critical"}',
        """{group="it's old", severity="warning"}""",
    )
    abandoned = {
        "exp_labels": {"group": "it's old", "topic": "t", "severity": "warning"},
        "exp_annotations": {
            "summary": "Group it's old has had no member for a day, and records of t expire unread",
            "description": "Start its consumers. If it is no longer used, run: "
            "ringlog group delete -- 'it'\\''s old'",
        },
    }
    alerts = [{"alertname": "RinglogGroupAbandoned", "eval_time": "25h", "exp_alerts": [abandoned]}]
    evaluate_rules(programs, tmp_path, series, promql_expr_test=expected, alert_rule_test=alerts)


def test_a_quiet_healthy_cluster_raises_no_alert(programs, tmp_path, zookeeper):
    options = ["--metrics-listen", f"{HOST}:0"]
    with LocalCluster(tmp_path, zookeeper.hosts, options=options) as cluster, ExitStack() as stack:
        admin = stack.enter_context(cluster.admin())
        admin.create_topic("orders", 3, 3)
        for _ in range(8):
            stack.enter_context(BatchProducer(cluster.addresses)).send("orders", b"x").result()
        until(lambda: not admin.cluster_status().problems)
        targets = [metrics_address(broker) for broker in cluster.brokers]
        with running_prometheus(programs, tmp_path, targets) as prometheus:
            probes = 'sum(increase(ringlog_requests_total{api="list_offsets"}[5m]))'
            prometheus.wait_for(f"{probes} > bool 24", 1)
            # The disk's trend comes from every program on this machine. The next test has its own.
            assert prometheus.firing().keys() <= {"RinglogDiskFillingUp"}


def test_only_a_disk_that_keeps_filling_raises_an_alert(programs, tmp_path):
    free_bytes = {
        "quiet": "10000+0x90",
        "slow": "10000-1x90",
        "one-burst": "10000+0x80 9000+0x10",
        "filling": "10000-50x90",
    }
    series = {}
    for name, values in free_bytes.items():
        series[f'ringlog_disk_free_bytes{{instance="{name}"}}'] = values
        series[f'ringlog_disk_reserve_bytes{{instance="{name}"}}'] = "100+0x90"
    expected = firing_by("instance", "90m", '{instance="filling"}')
    evaluate_rules(programs, tmp_path, series, promql_expr_test=expected)


def test_outbox_alerts(programs, tmp_path):
    age, healthy = "ringlog_outbox_oldest_row_age_seconds", "ringlog_outbox_health"
    series = {
        f'{age}{{job="fine"}}': "0x30",
        f'{healthy}{{job="fine", state="ok"}}': "1x30",
        f'{age}{{job="behind"}}': "0+60x30",
        f'{age}{{job="without-database"}}': "0x30",
        f'{healthy}{{job="without-database", state="ok"}}': "1x5 0x25",
        f'{age}{{job="gone"}}': "0x5",
    }
    expected = firing_by(
        "alertname, job",
        "25m",
        '{alertname="RinglogOutboxStuck", job="behind"}',
        '{alertname="RinglogOutboxStuck", job="without-database"}',
        '{alertname="RinglogOutboxRelayDown", job="gone"}',
    )
    evaluate_rules(programs, tmp_path, series, promql_expr_test=expected)
