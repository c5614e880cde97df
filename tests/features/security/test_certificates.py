"""An expiring certificate shows in the log, in `ringlog doctor` and in the metrics."""

import json
import re
import time
import urllib.request
from pathlib import Path

import msgspec
import pytest

from ringlog.broker.config.tls import DAY_MS, expiry_times_ms
from ringlog.client import Admin
from ringlog.tools.cli import main
from ringlog.tools.cli.diagnosis.doctor_checks import BrokerProbe, Level, broker_checks
from tests.features.kafka.wire import KafkaBroker
from tests.fixtures.certificates import make_certificate
from tests.fixtures.waiting import until


def in_days(days):
    return pytest.approx(time.time() * 1000 + days * DAY_MS, abs=600_000)


def test_every_certificate_of_a_chain_is_read(tmp_path):
    days = (20_000, 3)  # dates from 2050 have another encoding
    chain = "".join(Path(make_certificate(tmp_path, days=one)[0]).read_text() for one in days)
    (path := tmp_path / "chain").write_text(f"a comment\n{chain}")
    assert expiry_times_ms(str(path)) == [in_days(one) for one in days]
    path.write_text("-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----")
    assert expiry_times_ms(str(path)) == expiry_times_ms(str(tmp_path / "absent")) == []


def test_expiry_is_reported_until_the_certificate_is_renewed(tmp_path, caplog, capsys):
    def exported_ms():
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{broker.server.metrics_endpoint}/metrics") as response:
            text = response.read().decode()
        return 1000 * float(re.search(r'_seconds{setting="kafka_tls_certificate"} (.+)', text)[1])

    def doctor():
        main(["doctor", "-b", broker.address, "--json"])
        rows = json.loads(capsys.readouterr().out)
        return [row["level"] for row in rows if row["what"] == "certificate"]

    certificate, key = make_certificate(tmp_path, days=13)
    settings = {"metrics_listen": "127.0.0.1:0", "heartbeat_interval_ms": 200}
    with KafkaBroker(
        tmp_path, kafka_tls_certificate=certificate, kafka_tls_key=key, **settings
    ) as broker:
        assert "certificate in kafka_tls_certificate expires on" in caplog.text
        assert (exported_ms(), doctor()) == (in_days(13), ["note"])
        with Admin(broker.address) as admin:
            answer, view = admin.describe_broker(broker.address), admin.cluster_status()
        later = msgspec.structs.replace(answer, now_ms=answer.now_ms + 14 * DAY_MS)
        checks = broker_checks(BrokerProbe("", later, 0, 0, view), "")
        assert [one.level for one in checks if "expired on" in one.text] == [Level.WRONG]
        make_certificate(tmp_path, days=15)
        until(lambda: exported_ms() == in_days(15))
        assert doctor() == ["ok"]
