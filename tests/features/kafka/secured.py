"""A broker whose Kafka listener needs a login, and the settings of clients that log in."""

import contextlib

from ringlog.broker.kafka.messages import core
from tests.features.kafka.wire import KafkaBroker, Wire
from tests.fixtures.secured import SecuredBroker

PASSWORD = "correct, hörse=battery"


class SecuredKafkaBroker(SecuredBroker, KafkaBroker):
    """Pass it `kafka_tls(folder)` for TLS."""

    @property
    def kafka_address(self):
        return self.kafka

    def create_topic(self, name, partitions=1, **options):
        with self.admin() as admin:
            admin.create_topic(name, partitions=partitions, **options)

    def add_kafka_user(self, name, operations="all", **resources):
        """Add a user that has `PASSWORD`, and return its key file."""
        key = self.add_user(name, operations, **resources)
        with self.admin() as admin:
            admin.set_password(name, PASSWORD)
        return key

    def wire_as(self, user):
        return logged_in(self.kafka, self.config.kafka_tls_certificate, user)

    def librdkafka(self, user, mechanism="SCRAM-SHA-256", password=PASSWORD):
        """Return the settings of a confluent-kafka client."""
        settings = {"sasl.mechanism": mechanism, "sasl.username": user, "sasl.password": password}
        if trusted := self.config.kafka_tls_certificate:
            return settings | {"security.protocol": "SASL_SSL", "ssl.ca.location": trusted}
        return settings | {"security.protocol": "SASL_PLAINTEXT"}


def choose(wire, mechanism, version=1):
    return wire.ask(core.SaslHandshakeRequest(mechanism), core.SaslHandshakeResponse, version)


def authenticate(wire, message):
    return wire.ask(core.SaslAuthenticateRequest(message), core.SaslAuthenticateResponse)


def log_in(wire, user, password=PASSWORD):
    """Log in with PLAIN, and return the response."""
    assert choose(wire, "PLAIN").error_code == 0
    return authenticate(wire, f"\0{user}\0{password}".encode())


@contextlib.contextmanager
def logged_in(address, trusted, user):
    with contextlib.closing(Wire(address, trusted)) as wire:
        assert log_in(wire, user).error_code == 0
        yield wire
