"""Tests of the records and options of `ringlog bench peers`."""

import pytest

from ringlog._extras import install_command
from ringlog.tools.bench.peers import brokers, records
from ringlog.tools.cli import main


def test_real_records_vary_and_are_the_same_in_every_run():
    rows = records.real(500)
    assert rows == records.real(500)
    assert len({len(value) for value, _, _ in rows}) > 20
    assert len({len(key) for _, key, _ in rows}) > 10
    assert len({headers["trace_id"] for _, _, headers in rows}) == 500


def test_values_come_from_the_log_files(tmp_path):
    (tmp_path / "a.log").write_bytes(b"first\r\n\nnot UTF-8 \xff\n")
    (tmp_path / "b.txt").write_bytes(b"ignored\n")
    assert {row[0] for row in records.real(50, tmp_path)} == {b"first", b"not UTF-8 \xff"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--brokers", "kafka,pulsar"], "unknown broker 'pulsar'. Valid names: ringlog, kafka"),
        (["--only", "speed"], "unknown part 'speed'"),
        (["--only", ""], "--only needs some of bulk"),
        (["--keys", "--only", "shapes"], "cannot be combined with --keys"),
        (["--only", "requests", "--brokers", "redis"], "needs kafka-listener or kafka-flush"),
        (["--logs", "."], "has no *.log file"),
        (["--logs", ".", "--value-bytes", "100"], "--logs cannot be combined"),
    ],
)
def test_bad_options_are_explained(options, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["bench", "peers", *options]) != 0
    assert message in capsys.readouterr().err


def test_missing_brokers_come_with_install_instructions(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    missing = brokers.missing(list(brokers.BROKERS.values()))
    assert "ringlog" not in missing
    assert "no java (sudo apt-get install" in missing["Kafka"]
    assert "add --install to download it with Maven" in missing["Kafka, flushing"]
    assert "add --install to download it with micromamba" in missing["RabbitMQ"]
    assert "no redis-server (sudo apt-get install" in missing["Redis Streams"]
    assert "no nats-server (go install" in missing["NATS JetStream"]


def test_missing_python_package_is_not_reported_as_a_missing_server(monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name, **_: name)
    redis = brokers.BROKERS["redis"]._replace(modules=("json", "not_there"))
    install = install_command("bench")
    assert brokers.missing([redis]) == {redis.name: f"no Python package not_there ({install})"}
