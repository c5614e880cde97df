"""The audit log is structured, escaped and bounded."""

import json
import logging

from ringlog.broker.runtime.audit import (
    FAILURES_IN_TOTAL,
    FAILURES_PER_SOURCE,
    INTERVAL_MS,
    AuditLog,
)
from ringlog.broker.runtime.log_format import JsonFormatter


def entries(caplog):
    return [json.loads(record.getMessage()) for record in caplog.records]


def test_action_is_logged_whatever_the_log_level(caplog):
    caplog.set_level(logging.ERROR)
    caplog.handler.setLevel(logging.NOTSET)
    AuditLog(lambda: 0).action("ann", "delete_topic", {"topic": "orders"}, None)
    entry = {
        "event": "action",
        "user": "ann",
        "action": "delete_topic",
        "details": {"topic": "orders"},
        "outcome": "ok",
    }
    assert entries(caplog) == [entry]
    assert json.loads(JsonFormatter(broker_id=1).format(caplog.records[0]))["audit"] == entry


def test_hostile_text_stays_one_short_ascii_line(caplog):
    name = '"}\n{"event": "action"\x1b[2J\u202e\ud800%s'
    audit = AuditLog(lambda: 0)
    audit.login_failed("kafka", "127.0.0.1", "x" * 100_000, name)
    audit.action("ann", "alter", {"key": b"secret", "rows": list(range(100_000))}, None)
    for record in caplog.records:
        line = record.getMessage()
        assert line.isascii()
        assert line.isprintable()
        assert len(line) < 1000
        assert "secret" not in line
    assert entries(caplog)[0]["user"] == name


def test_flood_from_one_address_hides_neither_other_addresses_nor_actions(caplog):
    now_ms = 0
    audit = AuditLog(lambda: now_ms)
    for _ in range(1000):
        audit.login_failed("client", "10.0.0.1", "unknown key")
    assert len(caplog.records) == FAILURES_PER_SOURCE
    audit.login_failed("peer", "10.0.0.2", "unknown key")
    assert entries(caplog)[-1]["suppressed"] == 1000 - FAILURES_PER_SOURCE
    caplog.clear()
    for _ in range(1000):
        audit.action("ann", "create_topic", {}, None)
    assert len(caplog.records) == 1000
    now_ms += INTERVAL_MS
    audit.login_failed("client", "10.0.0.1", "unknown key")
    assert entries(caplog)[-1]["address"] == "10.0.0.1"
    assert audit.failed_logins == {"client": 1001, "peer": 1}


def test_flood_from_many_addresses_is_bounded(caplog):
    audit = AuditLog(lambda: 0)
    for number in range(5000):
        audit.login_failed("client", f"10.0.{number // 256}.{number % 256}", "unknown key")
    assert len(caplog.records) == FAILURES_IN_TOTAL
