"""Checks that the deployment files and the manual use the metrics that exist."""

import json
import re

import pytest
from prometheus_client import generate_latest

from ringlog._outbox.relay import Relay
from ringlog.sqlalchemy.database import UrlDatabase
from ringlog.tools.cli.outbox.metrics import RelayCollector
from tests.features.metrics.scraping import get
from tests.repo.source_tree import ROOT

DEPLOY = ROOT / "deploy"
METRIC = re.compile(r"\b((?:ringlog|process)_[a-z_]+?)(?:_bucket)?\b")


@pytest.fixture
def exported(listener):
    of_relay = generate_latest(RelayCollector(Relay(UrlDatabase("sqlite://"), None))).decode()
    return set(re.findall(r"^# TYPE (\w+)", get(listener, "/metrics")[1] + of_relay, re.MULTILINE))


def test_alerts_and_dashboard_use_only_exported_metrics(exported):
    for name in ("alerts.yml", "grafana-dashboard.json"):
        used = set(METRIC.findall((DEPLOY / name).read_text()))
        assert len(used) > 10
        # tests/features/worker/test_on_call.py checks a worker's.
        assert {one for one in used if not one.startswith("ringlog_worker_")} <= exported


def test_manual_lists_exactly_the_exported_metrics_and_alerts(exported):
    manual = (ROOT / "docs/reference/alerts.md").read_text()
    reference = (ROOT / "docs/reference/metrics.md").read_text()
    documented = {name for name in METRIC.findall(reference) if name.startswith("ringlog_")}
    assert documented == {name for name in exported if name.startswith("ringlog_")}
    alerts = re.findall(r"alert: (\w+)", (DEPLOY / "alerts.yml").read_text())
    assert set(re.findall(r"`(Ringlog[A-Z]\w+)`", manual)) == set(alerts)


def test_dashboard_panels_do_not_overlap():
    panels = json.loads((DEPLOY / "grafana-dashboard.json").read_text())["panels"]
    cells = [
        (x, y)
        for at in (panel["gridPos"] for panel in panels)
        for x in range(at["x"], at["x"] + at["w"])
        for y in range(at["y"], at["y"] + at["h"])
    ]
    assert len(cells) == len(set(cells)) > 0
