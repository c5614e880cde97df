"""Tests of `ringlog broker --log-format json`."""

import json
import logging
from datetime import UTC, datetime

import pytest

from ringlog.broker.runtime.log_format import JsonFormatter
from ringlog.tools.launch.broker_process import BrokerFailed, BrokerProcess
from tests.fixtures.clients import make_topic


def test_any_message_stays_one_line_and_keeps_its_traceback():
    text = 'a "name"\nINFO forged \udcff \u2028 100%'
    error = ValueError("two\nlines")
    record = logging.LogRecord(
        "a.b", logging.ERROR, "", 0, "%s", (text,), (ValueError, error, None)
    )
    (line,) = JsonFormatter(broker_id=7).format(record).splitlines()
    fields = json.loads(line)
    time = datetime.fromisoformat(fields.pop("time"))
    assert (time.tzinfo, time.timestamp()) == (UTC, pytest.approx(record.created, abs=0.002))
    assert fields == {
        "level": "error",
        "logger": "a.b",
        "broker_id": 7,
        "message": text,
        "exception": "ValueError: two\nlines",
    }


@pytest.mark.cluster
def test_all_output_of_a_broker_is_json(tmp_path):
    options = ["--log-format", "json", "--metrics-listen", "127.0.0.1:0"]
    broker = BrokerProcess(tmp_path, options)
    broker.start()
    try:
        make_topic(broker.address, "orders")
        rival = BrokerProcess(tmp_path, options, name="rival", address=broker.address)
        with pytest.raises(BrokerFailed):
            rival.start()
    finally:
        broker.stop()
    messages = [json.loads(line)["message"] for line in broker.log().splitlines()]
    assert {f"listening on {broker.address}", "stopped"} <= set(messages)
    failure = json.loads(rival.log().splitlines()[-1])
    assert failure["level"] == "error"
    assert failure["message"].startswith(f"cannot listen on {broker.address}")
