"""Connections to a Kafka cluster, through kafka-python's network layer.

Its consumer and admin client are not used. The consumer decodes every record, and the admin client
takes a refused DescribeConfigs for a topic without settings.
"""

import logging
import re
import ssl
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from ringlog.client.errors import InvalidArgument, RinglogError

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # about how it loads its schemas
    from kafka import errors
    from kafka.net.manager import KafkaConnectionManager
    from kafka.net.selector import NetworkSelector


CONNECT_TIMEOUT_MS = 10_000
RETRY_S = 60
PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")

_PEM_HINT = "export the certificates as PEM, and set ssl.ca.location, ssl.certificate.location "
_PEM_HINT += "and ssl.key.location"


class SourceFailed(RinglogError):
    """The source cannot be reached, or has refused a request."""


def _properties_in(path: Path) -> dict[str, str]:
    text = re.sub(r"\\\r?\n\s*", "", path.read_text(encoding="utf-8-sig"))
    return dict(re.findall(r"^[ \t]*([\w.]+)[ \t]*[=:][ \t]*(.*?)\s*$", text, re.MULTILINE))


def logs_in(path: Path) -> bool:
    """Return True if a valid properties file has a SASL login or a client certificate."""
    found = _properties_in(path)
    protocol = found.get("security.protocol", "").upper()
    return protocol.startswith("SASL") or (protocol == "SSL" and bool(_own_certificate(found)))


def _own_certificate(found: Mapping[str, str]) -> str | None:
    return found.get("ssl.certificate.location") or found.get("ssl.keystore.location")


def read_properties(path: Path) -> dict[str, Any]:
    """Convert the TLS and SASL settings of a Java or librdkafka client to kafka-python's."""
    try:
        found = _properties_in(path)
        protocol = _one_of(
            "security.protocol", found.get("security.protocol", "PLAINTEXT"), PROTOCOLS
        )
        settings: dict[str, Any] = {"security_protocol": protocol}
        if protocol.endswith("SSL"):
            settings["ssl_context"] = _tls_context(found)
    except (OSError, UnicodeError) as error:
        raise InvalidArgument(f"cannot use {path}, or a file that it names: {error}") from None
    if protocol.startswith("SASL"):
        mechanism = found.get("sasl.mechanism") or found.get("sasl.mechanisms", "")
        settings["sasl_mechanism"] = _one_of("sasl.mechanism", mechanism, MECHANISMS)
        jaas = re.findall(r"""(\w+)\s*=\s*(["'])(.*?)\2""", found.get("sasl.jaas.config", ""))
        login = {f"sasl.{name}": value for name, _, value in jaas} | found
        for name in ("username", "password"):
            if not login.get(f"sasl.{name}"):
                raise InvalidArgument(f"{path} has no SASL {name}", hint=f"set sasl.{name}")
            settings[f"sasl_plain_{name}"] = login[f"sasl.{name}"]
    return settings


def _one_of(name: str, value: str, choices: Sequence[str]) -> str:
    if value.upper() not in choices:
        raise InvalidArgument(f"{name}={value} is not supported", hint=f"use {', '.join(choices)}")
    return value.upper()


def _tls_context(found: Mapping[str, str]) -> ssl.SSLContext:
    for store in ("truststore", "keystore"):
        if f"ssl.{store}.location" in found and found.get(f"ssl.{store}.type") != "PEM":
            raise InvalidArgument(f"a Java {store} cannot be read", hint=_PEM_HINT)
    trusted = found.get("ssl.ca.location") or found.get("ssl.truststore.location")
    context = ssl.create_default_context(cafile=trusted)
    context.check_hostname = found.get("ssl.endpoint.identification.algorithm") not in {"", "none"}
    if own := _own_certificate(found):
        context.load_cert_chain(
            own, found.get("ssl.key.location"), found.get("ssl.key.password", "")
        )
    return context


def check(code: int, subject: str) -> None:
    """Raise kafka-python's error for an error code, unless it is 0."""
    if code:
        raise errors.for_code(code)(subject)


class _FirstProblem(logging.Handler):
    """Keeps the first reason for a failed connection, which kafka-python only logs."""

    text = ""

    def emit(self, record: logging.LogRecord) -> None:
        if not self.text and record.getMessage().startswith("Bootstrap connection to"):
            self.text = re.sub(r"^.*? failed: | \(backoff .*$", "", record.getMessage())


class KafkaConnection:
    """Sends requests to the brokers of one cluster. Its I/O runs on the calling thread."""

    def __init__(self, servers: Sequence[str], settings: Mapping[str, Any]) -> None:
        """`settings` is the result of `read_properties`."""
        self._servers, self._settings = list(servers), settings
        self._network: Any = None
        self._manager: Any = None
        self._has_connected = False
        self._problem = _FirstProblem(logging.WARNING)
        self.patience_s: float = RETRY_S
        """How long `retried` keeps trying."""
        self._is_interrupted = False

    def interrupt(self) -> None:
        """Raise KeyboardInterrupt now and at the next request, as kafka-python may swallow it."""
        self._is_interrupted = True
        raise KeyboardInterrupt

    def __enter__(self) -> Self:
        logging.getLogger("kafka").addHandler(self._problem)
        return self

    def __exit__(self, *_: object) -> None:
        self._disconnect()
        logging.getLogger("kafka").removeHandler(self._problem)

    def _disconnect(self) -> None:
        manager, self._manager = self._manager, None
        if manager is not None:
            with suppress(Exception):  # an interrupt may have left its event loop in any state
                manager.close()
                self._network.close()

    def _connect(self) -> None:
        self._network, self._problem.text = NetworkSelector(), ""
        self._manager = KafkaConnectionManager(
            self._network,
            bootstrap_servers=self._servers,
            client_id="ringlog-import",
            receive_message_max_bytes=1 << 30,
            **self._settings,
        )
        self._manager.bootstrap(CONNECT_TIMEOUT_MS)
        self._has_connected, self._problem.text = True, ""

    def send(self, requests: Sequence[tuple[int | None, Any]]) -> list[Any]:
        """Send each request to its broker, or with None to any. Call this inside `retried`."""

        async def exchange() -> list[Any]:
            futures = [self._manager.send(request, node) for node, request in requests]
            return [await future for future in futures]

        return list(self._manager.run(exchange))

    def retried[T](self, action: Callable[[], T], warn: Callable[[str], None]) -> T:
        """Run `action`, and after a passing failure run it again on new connections."""
        end_s, pause_s = time.monotonic() + self.patience_s, 0.1
        while not self._is_interrupted:
            try:
                if self._manager is None:
                    self._connect()
                return action()
            except errors.KafkaError as error:
                if self._is_interrupted:
                    break  # type: ignore[unreachable]  # set by a signal handler
                why = self._problem.text if isinstance(error, errors.KafkaTimeoutError) else ""
                text = f"cannot read from Kafka at {','.join(self._servers)}: {why or error}"
                self._disconnect()
                if not (self._has_connected and error.retriable and time.monotonic() < end_s):
                    hint = "check --source, and the login in --source-config and its rights"
                    raise SourceFailed(text, hint=hint) from None
                if pause_s > 1:
                    warn(f"{text}; trying again")
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, 5)
        raise KeyboardInterrupt
