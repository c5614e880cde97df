"""SASL logins with real Kafka clients, and what a client without the password can do."""

import io
import logging
import re
import select
import socket
import threading
from contextlib import closing, contextmanager

import confluent_kafka as ck
import pytest

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.messages import core
from ringlog.client import InvalidArgument
from ringlog.client.protocol.passwords import verifiers_of
from ringlog.registry import access
from ringlog.registry.errors import BadAccessChange
from ringlog.storage.types import Quota
from ringlog.tools.cli import main
from ringlog.tools.launch.ports import free_port
from tests.features.kafka.clients import VALUES, consume, kafka, produce
from tests.features.kafka.members import CLASSIC, KIP_848, Member, poll_until
from tests.features.kafka.secured import PASSWORD, SecuredKafkaBroker, authenticate, choose, log_in
from tests.features.kafka.wire import KafkaBroker, Wire, batch, fetch_request, frame
from tests.fixtures.certificates import kafka_tls
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until

MECHANISMS = ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"]
ROWS = [{"value": value} for value in VALUES[:5]]


@contextmanager
def secured(folder, **settings):
    with SecuredKafkaBroker(folder, **settings) as running:
        running.create_topic("t")
        running.add_kafka_user("billing", "read,write", topic="t", group="g")
        yield running


@pytest.fixture
def broker(tmp_path):
    with secured(tmp_path, **kafka_tls(tmp_path)) as running:
        yield running


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_librdkafka_logs_in_or_reports_a_wrong_password(broker, mechanism, caplog):
    settings = broker.librdkafka("billing", mechanism)
    produce(broker.kafka, ROWS, **settings)
    protocol = KIP_848 if mechanism == "PLAIN" else CLASSIC
    with Member(broker.kafka, settings | protocol) as member:
        poll_until([member], lambda: member.values == VALUES[:5])

    errors = []
    settings |= {"sasl.password": "not the password", "error_cb": errors.append, "log_level": 0}
    producer = ck.Producer({"bootstrap.servers": broker.kafka, **settings})
    until(lambda: producer.poll(0.01) is None or errors, "the error")
    assert errors[0].code() == ck.KafkaError._AUTHENTICATION
    assert "ringlog user password NAME" in errors[0].str()
    entry = '"user": "billing", "listener": "kafka", "address": "127.0.0.1", "reason": "wrong pass'
    assert entry in caplog.text


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_kafka_python_logs_in_and_is_told_what_it_may_not_do(broker, mechanism):
    settings = {
        "bootstrap_servers": broker.kafka,
        "security_protocol": "SASL_SSL",
        "ssl_cafile": broker.config.kafka_tls_certificate,
        "sasl_mechanism": mechanism,
        "sasl_plain_username": "billing",
        "sasl_plain_password": PASSWORD,
    }
    with closing(kafka.KafkaProducer(**settings)) as producer:
        assert producer.send("t", b"hello").get(WAIT_TIMEOUT_S).offset == 0
        with pytest.raises(kafka.errors.TopicAuthorizationFailedError):
            producer.send("other", b"hello").get(WAIT_TIMEOUT_S)
    with closing(kafka.KafkaConsumer("t", auto_offset_reset="earliest", **settings)) as consumer:
        assert next(consumer).value == b"hello"


def test_without_tls_scram_works_and_plain_is_not_offered(tmp_path):
    with secured(tmp_path) as broker, broker.wire() as wire:
        assert produce(broker.kafka, ROWS[:1], **broker.librdkafka("billing")) == [0]
        refusal = choose(wire, "PLAIN")
        assert refusal == core.SaslHandshakeResponse(
            Code.UNSUPPORTED_SASL_MECHANISM, MECHANISMS[:2]
        )
        assert wire.is_closed_by_broker()


def test_a_broker_without_keys_offers_no_mechanism(tmp_path):
    with KafkaBroker(tmp_path) as broker, broker.wire() as wire:
        assert choose(wire, MECHANISMS[0]).error_code == Code.UNSUPPORTED_SASL_MECHANISM


def test_during_the_switch_to_keys_old_and_new_clients_are_served(tmp_path):
    tls = kafka_tls(tmp_path)
    broker = SecuredKafkaBroker(tmp_path, require_keys=False, **tls)
    for key in (broker.broker_key, broker.admin_key):
        assert main(["keys", "trust", str(key), "--add", "plaintext"]) == 0
    with broker:
        broker.create_topic("t")
        broker.add_kafka_user("billing", topic="t")
        assert produce(broker.kafka, ROWS[:1]) == [0]
        assert produce(broker.kafka, ROWS[:1], **broker.librdkafka("billing")) == [1]
    with SecuredKafkaBroker(tmp_path, **tls) as broker, closing(Wire(broker.kafka)) as old:
        assert produce(broker.kafka, ROWS[:1], **broker.librdkafka("billing")) == [2]
        old.send(core.ApiVersionsRequest(), 0)
        assert old.is_closed_by_broker()


def test_other_machines_get_a_listener_only_with_keys_and_tls():
    public = {"kafka_listen": "192.0.2.1:9092"}  # it is never bound
    tls = {"kafka_tls_certificate": "tls.crt", "kafka_tls_key": "tls.pem"}
    assert BrokerConfig(**public, **tls, broker_key="broker.key").kafka_listen_endpoint
    with pytest.raises(ConfigError, match="kafka_tls_certificate"):
        BrokerConfig(**public, broker_key="broker.key")
    with pytest.raises(ConfigError, match="--broker-key"):
        BrokerConfig(**public, **tls)


def test_responses_do_not_reveal_which_users_exist(broker):
    def challenge(user):
        with broker.wire() as wire:
            choose(wire, MECHANISMS[1])
            first = authenticate(wire, b"n,,n=%s,r=abc" % user).auth_bytes
            nonce, salt, count = re.fullmatch(rb"r=(abc\w+),s=(.{24}),i=(\d+)", first).groups()
            final = authenticate(wire, b"c=biws,r=%s,p=%s==" % (nonce, b"A" * 86))
            return salt, (count, final)

    broker.add_user("keyed")
    found = {user: challenge(user) for user in (b"billing", b"keyed", b"admin", b"missing")}
    assert len({repr(outcome) for _, outcome in found.values()}) == 1
    assert len({salt for salt, _ in found.values()}) == 4
    assert challenge(b"missing") == found[b"missing"]


@pytest.mark.parametrize(
    ("mechanism", "messages"),
    [
        ("PLAIN", [b"billing"]),
        ("PLAIN", [f"admin\0billing\0{PASSWORD}".encode()]),
        ("PLAIN", [b"\0\xff\0"]),
        ("PLAIN", [b"\0broker\0"]),
        (MECHANISMS[0], [b""]),
        (MECHANISMS[0], [b"p=tls-unique,,n=billing,r=abc"]),
        (MECHANISMS[0], [b"n,a=admin,n=billing,r=abc"]),
        (MECHANISMS[0], [b"n,,n=billing,r=abc", b"c=biws,r=abc,p=AAAA"]),
        (MECHANISMS[0], [b"n,,n=billing,r=abc", b"c=biws,NONCE,p=AAAA"]),
        (MECHANISMS[0], [b"n,,n=billing,r=abc", b"c=biws,NONCE,p=\xff"]),
    ],
)
def test_a_malformed_login_fails(broker, mechanism, messages):
    with broker.wire() as wire:
        choose(wire, mechanism)
        response = core.SaslAuthenticateResponse()
        for message in messages:
            nonce = response.auth_bytes.partition(b",")[0]
            response = authenticate(wire, message.replace(b"NONCE", nonce))
        assert response.error_code == Code.SASL_AUTHENTICATION_FAILED
        assert wire.is_closed_by_broker()


def test_before_the_login_requests_are_small_few_and_quick(tmp_path, caplog):
    with secured(tmp_path, handshake_timeout_ms=1000, heartbeat_interval_ms=200) as broker:
        with broker.wire() as wire:
            wire.socket.sendall((4097).to_bytes(4, "big"))
            assert wire.is_closed_by_broker()
        with broker.wire() as wire:
            for _ in range(8):
                wire.ask(core.ApiVersionsRequest(), core.ApiVersionsResponse)
            wire.socket.sendall(frame(core.ApiVersionsRequest(), 0))
            assert wire.is_closed_by_broker()
        with broker.wire() as wire:
            assert choose(wire, MECHANISMS[0], 0).error_code == Code.UNSUPPORTED_VERSION
        with broker.wire() as wire:
            choose(wire, MECHANISMS[0])
            assert wire.is_closed_by_broker()
    for reason in ("claims to have 4097 bytes", "without logging in", "not log in within 2000 ms"):
        assert reason in caplog.text


@pytest.mark.parametrize(
    "revoke",
    [
        lambda admin: admin.remove_user("billing"),
        lambda admin: admin.set_password("billing", "another password"),
        lambda admin: admin.set_password("billing", None),
    ],
    ids=["user removed", "password changed", "password removed"],
)
def test_revoking_a_password_ends_its_connections(broker, revoke):
    broker.add_kafka_user("other", topic="t")
    with (
        broker.wire_as("billing") as idle,
        broker.wire_as("billing") as waiting,
        broker.wire_as("other") as other,
        broker.admin() as admin,
        broker.wire() as later,
    ):
        waiting.send(fetch_request(wait_ms=30_000), 12)
        revoke(admin)
        assert idle.is_closed_by_broker()
        assert waiting.is_closed_by_broker()
        assert log_in(later, "billing").error_code == Code.SASL_AUTHENTICATION_FAILED
        assert other.produce(batch()).error_code == 0


def test_old_and_new_passwords_overlap_until_the_change_is_finished(broker):
    def change(*options):
        target = ["-b", broker.address, "--credentials", str(broker.admin_key)]
        return main(["user", "password", "billing", *options, *target])

    with broker.admin() as admin, broker.wire_as("billing") as old, broker.wire() as new:
        for _ in range(2):  # a repeated change has no further effect
            admin.set_password("billing", "a new password", keep_old=True)
        assert admin.list_users()[0].has_old_passwords
        assert log_in(new, "billing", "a new password").error_code == 0
        assert old.produce(batch()).error_code == 0
        for mechanism, password in zip(MECHANISMS, (PASSWORD, "a new password"), strict=False):
            produce(broker.kafka, ROWS, **broker.librdkafka("billing", mechanism, password))
        assert change("--finish") == 0
        assert old.is_closed_by_broker()
        assert new.produce(batch()).error_code == 0
        with broker.wire() as late:
            assert log_in(late, "billing").error_code == Code.SASL_AUTHENTICATION_FAILED
        assert [change("--generate", "--keep-old") for _ in range(5)] == [0, 0, 0, 0, 3]
        assert new.produce(batch()).error_code == 0
        assert change("--generate") == 0
        assert new.is_closed_by_broker()


def test_passwords_with_different_salts_cannot_overlap():
    users = access.add_user(access.AccessState(), "billing", {"scram": verifiers_of(PASSWORD)})
    with pytest.raises(BadAccessChange, match="same salt"):
        access.overlap_password(users, "billing", {"scram": verifiers_of("a new password")})


@pytest.mark.parametrize("protocol", [CLASSIC, KIP_848], ids=["classic", "KIP-848"])
def test_a_member_that_loses_read_loses_its_partitions(broker, protocol):
    broker.add_kafka_user("other", "read", topic="t", group="g")
    errors = set()

    def poll_both():
        errors.update(one.error().code() for one in first.consumer.consume(9, 0.02))
        second.poll()

    with (
        broker.admin() as admin,
        Member(broker.kafka, broker.librdkafka("billing") | protocol) as first,
    ):
        poll_until([first], lambda: first.owned)
        with Member(broker.kafka, broker.librdkafka("other") | protocol) as second:
            admin.deny("billing", "read", topic="t")  # it may still describe the topic
            until(lambda: poll_both() or (second.owned and not first.owned))
            until(lambda: poll_both() or Code.TOPIC_AUTHORIZATION_FAILED in errors, lambda: errors)
            until(lambda: len(admin.describe_group("g").members) == 1)


def test_a_refusal_is_audited_and_names_the_command_that_allows_it(broker, caplog):
    with broker.wire_as("billing") as wire:
        message = wire.produce(batch(), topic="other").error_message
    assert "ringlog acl allow billing --topic other --operations write" in message
    assert '"event": "denied", "user": "billing"' in caplog.text


def test_the_connection_quota_applies(broker):
    def attempt():
        with broker.wire() as wire:
            return log_in(wire, "billing")

    with broker.admin() as admin:
        admin.alter_user("billing", quota=Quota(connections=1))
    with broker.wire_as("billing"):
        assert "quota of 1 connections" in attempt().error_message
    until(lambda: attempt().error_code == 0, "a free connection")


@contextmanager
def recording(port, target):
    """Forward a loopback port to `target`, and yield the bytes of each direction of each stream."""
    streams, other_end, stop = {}, {}, threading.Event()

    def forward(listener):
        while not stop.is_set():
            for link in select.select([listener, *other_end], [], [], 0.02)[0]:
                if link is listener:
                    near, far = listener.accept()[0], socket.create_connection(target)
                    other_end.update({near: far, far: near})
                    streams.update({near: bytearray(), far: bytearray()})
                    continue
                try:
                    other_end[link].sendall(data := link.recv(1 << 16))
                except OSError:
                    data = b""
                streams[link] += data
                if not data:
                    del other_end[link]

    with socket.create_server(("127.0.0.1", port)) as listener:
        (thread := threading.Thread(target=forward, args=(listener,))).start()
        try:
            yield streams.values()
        finally:
            stop.set()
            thread.join()
            for link in streams:
                link.close()


@pytest.mark.parametrize("has_tls", [True, False])
def test_no_secret_is_captured_logged_or_stored(tmp_path, caplog, has_tls):
    caplog.set_level(logging.DEBUG)
    address, tls = f"127.0.0.1:{(port := free_port())}", kafka_tls(tmp_path) if has_tls else {}
    with (
        secured(tmp_path, kafka_advertise=address, **tls) as broker,
        recording(port, broker.server.kafka_endpoint) as streams,
    ):
        settings = broker.librdkafka("billing", "PLAIN" if has_tls else MECHANISMS[0])
        produce(address, ROWS, **settings)
        assert consume(address, 1, **settings | {"group.id": "g"})[0].value() == VALUES[0]
        with broker.wire() as wire:  # the fields are swapped
            choose(wire, MECHANISMS[0])
            authenticate(wire, b"n,,n=battery,r=abc")
            failure = authenticate(wire, b"battery")
        with broker.admin() as admin:
            shown = repr(admin.list_users()) + repr(failure) + caplog.text + "".join(broker.lines)
    captured = b"|".join(streams)
    assert len(captured) > 1000
    assert (VALUES[0] in captured, b"billing" in captured) == (not has_tls, not has_tls)
    stored = b"".join(path.read_bytes() for path in tmp_path.glob("data/*.json"))
    assert b"SCRAM-SHA-512" in stored
    assert b"battery" not in captured + stored + shown.encode()


def test_the_command_sets_generates_and_removes_a_password(broker, capsys, monkeypatch):
    def password(*arguments, typed=b""):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(typed)))
        options = ["-b", broker.address, "--credentials", str(broker.admin_key)]
        return main(["user", "password", *arguments, *options]), *capsys.readouterr()

    def is_accepted(text):
        with broker.wire() as wire:
            return log_in(wire, "billing", text).error_code == 0

    assert password("billing", typed=b" from a pipe \r\n")[:2] == (0, "")
    assert is_accepted(" from a pipe ")
    code, generated, _ = password("billing", "--generate")
    assert (code, is_accepted(generated.strip())) == (0, True)
    for typed in (
        b"",
        b"tiny\n",
        b"two secret\nsecret lines\n",
        b"secret \xff\xfe",
        b"secret" * 99,
    ):
        code, _, error = password("billing", typed=typed)
        assert (code != 0, "8 to 256" in error, "secret" in error) == (True, True, False)
    code, _, error = password("billing", "secret as an argument")
    assert (code != 0, "standard input" in error, "secret" in error) == (True, True, False)
    assert password("missing", "--generate")[1] == ""
    assert password("billing", "--remove")[0] == 0
    assert not is_accepted(generated.strip())
    with broker.admin() as admin, pytest.raises(InvalidArgument):
        admin.set_password("billing", b"bytes are refused")
