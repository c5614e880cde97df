"""TLS on the Kafka listener: the stream, the handshake's limits and the certificate's files."""

import contextlib
import random
import shutil
import socket
import ssl
import subprocess
from pathlib import Path

import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.kafka.messages import core
from ringlog.broker.kafka.security.tls import load_context
from tests.features.kafka.clients import consume, produce
from tests.features.kafka.wire import (
    KafkaBroker,
    Wire,
    batch,
    fetch_request,
    frame,
    produce_request,
)
from tests.fixtures.certificates import kafka_tls, make_certificate
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def broker(tmp_path):
    settings = {"heartbeat_interval_ms": 200, "max_connections": 8, **kafka_tls(tmp_path)}
    with KafkaBroker(tmp_path, **settings) as running:
        running.create_topic("t")
        yield running


def is_served(wire):
    return bool(wire.ask(core.ApiVersionsRequest(), core.ApiVersionsResponse, 0).api_keys)


def test_librdkafka_moves_records_of_all_sizes(broker):
    assert f"{broker.kafka} with security.protocol=SSL" in "".join(broker.lines)
    tls = {"security.protocol": "SSL", "ssl.ca.location": broker.config.kafka_tls_certificate}
    values = [random.Random(n).randbytes(n * n * 90) for n in range(1, 100, 3)]
    produce(broker.kafka, [{"value": value} for value in values], **tls)
    assert [one.value() for one in consume(broker.kafka, len(values), **tls)] == values


def test_requests_that_arrive_in_one_tls_record_are_all_answered(broker):
    with broker.wire() as wire:
        requests = [produce_request(batch()) if n % 9 else fetch_request() for n in range(90)]
        wire.socket.sendall(b"".join(frame(one, 9, n) for n, one in enumerate(requests)))
        for number in range(90):
            kind = core.ProduceResponse if number % 9 else core.FetchResponse
            assert wire.receive(kind, 9)[0] == number


def test_a_response_that_overflows_the_socket_arrives_whole(broker):
    value = random.Random(1).randbytes(900_000)
    with broker.wire() as slow, broker.wire() as other:
        for _ in range(12):
            assert other.produce(batch(value)).error_code == 0
        slow.send(fetch_request(), 12)
        assert all(is_served(other) for _ in range(300))
        _, response = slow.receive(core.FetchResponse, 12)
        assert bytes(response.responses[0].partitions[0].records).count(value) > 4


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (frame(core.ApiVersionsRequest(), 0), "the client does not use TLS"),
        (b"\x16\x03\x01\x00\x05hello", "the TLS handshake failed"),
        # A ClientHello that announces 100 KB, in records of 1 KiB.
        (b"\x16\3\1\0\4\1\1\x86\xa0" + (b"\x16\3\1\4\0" + bytes(1024)) * 20, "more than 16384"),
    ],
    ids=["plain", "malformed", "large"],
)
def test_a_bad_handshake_is_closed_and_audited(broker, caplog, data, reason):
    with contextlib.closing(Wire(broker.kafka)) as wire:
        wire.socket.sendall(data)
        while not wire.is_closed_by_broker():
            pass  # a TLS alert
    assert [one for one in caplog.messages if "login_failed" in one and reason in one]


def test_silent_connections_expire_and_cannot_keep_a_client_out(tmp_path, caplog):
    settings = {"handshake_timeout_ms": 1000, "heartbeat_interval_ms": 200, "max_connections": 8}
    with (
        KafkaBroker(tmp_path, **settings, **kafka_tls(tmp_path)) as broker,
        contextlib.ExitStack() as stack,
    ):
        address = broker.server.kafka_endpoint
        silent = [
            stack.enter_context(socket.create_connection(address, WAIT_TIMEOUT_S))
            for _ in range(20)
        ]
        wire = stack.enter_context(broker.wire())
        assert all(one.recv(1) == b"" for one in silent)
        assert is_served(wire)
    assert "too many connections were waiting" in caplog.text


def test_a_new_certificate_is_used_without_closing_connections(broker, tmp_path, caplog):
    def connects(trusted):
        with (
            contextlib.suppress(ssl.SSLError),
            contextlib.closing(Wire(broker.kafka, trusted)) as one,
        ):
            return is_served(one)

    config = broker.config
    old = shutil.copy(config.kafka_tls_certificate, tmp_path / "old.crt")
    certificate, key = make_certificate(tmp_path, "new")
    with broker.wire() as before:
        Path(key).replace(config.kafka_tls_key)
        until(lambda: "keeps its previous certificate" in caplog.text, "the warning")
        assert connects(old)
        shutil.copy(certificate, config.kafka_tls_certificate)
        until(lambda: connects(certificate), "the new certificate")
        assert not connects(old)
        assert is_served(before)


def test_unusable_files_are_explained(tmp_path):
    def error_of(certificate, key):
        files = {"kafka_tls_certificate": certificate, "kafka_tls_key": key}
        with pytest.raises(ConfigError) as caught:
            load_context(BrokerConfig(kafka_listen="127.0.0.1:0", **files))
        return str(caught.value)

    (certificate, key), (other, _) = make_certificate(tmp_path), make_certificate(tmp_path, "b")
    locked = str(tmp_path / "locked.pem")
    command = ["openssl", "pkey", "-in", key, "-aes128", "-passout", "pass:test", "-out", locked]
    subprocess.run(command, check=True)
    assert "set both or neither" in error_of(certificate, "")
    assert "no such file" in error_of(f"{certificate}.missing", key)
    assert "not in PEM format" in error_of(key, key)
    assert "key values mismatch" in error_of(other, key)
    assert "encrypted with a passphrase" in error_of(certificate, locked)
    Path(key).chmod(0o644)
    assert "chmod 600" in error_of(certificate, key)
