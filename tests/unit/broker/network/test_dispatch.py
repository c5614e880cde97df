"""Tests for request dispatch: validation, versions, flow control, errors and shutdown."""

import logging
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.network.dispatch import WRITING_APIS, Dispatcher
from ringlog.broker.network.flow_control import PeerGone, Sessions, Transit
from ringlog.broker.runtime.interface import Reply
from ringlog.client.errors import Busy, ErrorCode
from ringlog.client.protocol import framing
from ringlog.client.protocol.messages import (
    ApiKey,
    DeleteRecordsRequest,
    DescribeTopicRequest,
    Done,
    MetadataRequest,
    ProducePartition,
    ProduceRequest,
)
from ringlog.storage.errors import DiskFull
from ringlog.storage.types import Buffer

PEER = b"peer"
METADATA = MetadataRequest(["t"])
PRODUCE = ProduceRequest(-1, 1000, [ProducePartition("t", b"", 0)])


class Stuck:
    """A response that stays in transit forever."""

    done = False


class Bench:
    """A dispatcher that has one handler for all APIs and collects the responses."""

    def __init__(self, **settings: int) -> None:
        self.sent: list[tuple[framing.ResponseHeader, list[bytes]]] = []
        self.calls: list[tuple[Any, list[memoryview], Reply, int]] = []
        self.raises: Exception | None = None
        self.answers = True
        self.gone = False
        self.transit: Transit | None = None
        config = BrokerConfig(**settings)  # type: ignore[arg-type]  # only numbers are given
        self.sessions = Sessions(config, self.transmit)
        served = [ApiKey.METADATA, ApiKey.PRODUCE, ApiKey.DELETE_RECORDS, ApiKey.DESCRIBE_TOPIC]
        self.dispatcher = Dispatcher(
            dict.fromkeys(served, self.handle),
            self.sessions,
            now_ms=lambda: 777,
            monotonic_ms=lambda: 0,
        )

    def transmit(self, peer: bytes, frames: Sequence[Buffer]) -> Transit | None:
        assert peer == PEER
        if self.gone:
            raise PeerGone
        header, *payload = [bytes(frame) for frame in frames]
        self.sent.append((framing.decode_response(header), payload))
        return self.transit

    def handle(self, request: object, frames: list[memoryview], reply: Reply, now_ms: int) -> None:
        self.calls.append((request, frames, reply, now_ms))
        if self.raises is not None:
            raise self.raises
        if self.answers:
            reply.send(Done(), [b"payload"])

    def send(self, header: bytes, frames: Sequence[bytes] = ()) -> None:
        self.dispatcher.on_message(PEER, header, [memoryview(frame) for frame in frames])

    def refusal(self) -> tuple[ErrorCode, str, str, int]:
        """Return (code, cause, hint, correlation ID) of the only response, an error."""
        ((response, payload),) = self.sent
        self.sent.clear()
        assert payload == []
        assert response.error is not None
        error = response.error
        return ErrorCode(error.code), error.cause, error.hint, response.correlation_id


def encoded(key: int, body: object, *, version: int = 0, correlation: int = 5) -> bytes:
    return framing.encode_request(key, version, correlation, body)


def test_handler_gets_the_decoded_request_and_its_response_is_sent() -> None:
    bench = Bench()
    bench.send(encoded(ApiKey.METADATA, METADATA), [b"frame"])
    ((request, frames, reply, now_ms),) = bench.calls
    assert request == METADATA
    assert [bytes(frame) for frame in frames] == [b"frame"]
    assert now_ms == 777
    assert reply.done
    ((response, payload),) = bench.sent
    assert (response.correlation_id, response.error, payload) == (5, None, [b"payload"])
    assert len(bench.sessions) == 0


@pytest.mark.parametrize("correlation", [0, -1, 2**63 - 1, -(2**63), 2**64 - 1])
def test_correlation_id_is_echoed(correlation: int) -> None:
    bench = Bench()
    bench.send(encoded(ApiKey.METADATA, METADATA, correlation=correlation))
    assert bench.sent[0][0].correlation_id == correlation


@pytest.mark.parametrize("key", [12, 999, -1, 2**40])
def test_unknown_api_error_lists_the_supported_apis(key: int) -> None:
    bench = Bench()
    bench.send(encoded(key, METADATA))
    code, cause, _, correlation = bench.refusal()
    assert code is ErrorCode.UNSUPPORTED_VERSION
    assert correlation == 5
    assert "1 (METADATA), 4 (DESCRIBE_TOPIC), 8 (PRODUCE)" in cause


@pytest.mark.parametrize("version", [1, 32767, -1])
def test_unknown_version_error_lists_the_supported_versions(version: int) -> None:
    bench = Bench()
    bench.send(encoded(ApiKey.METADATA, METADATA, version=version))
    code, cause, hint, _ = bench.refusal()
    assert code is ErrorCode.UNSUPPORTED_VERSION
    assert f"METADATA version {version} is unknown; this broker supports 0 to 0" in cause
    assert "api key 0" in hint
    assert bench.calls == []


def test_malformed_body_error_names_the_field() -> None:
    bench = Bench()
    bench.send(encoded(ApiKey.METADATA, [[1]]))
    code, cause, hint, _ = bench.refusal()
    assert code is ErrorCode.INVALID_REQUEST
    assert "Expected `str`, got `int`" in cause
    assert "docs/internals/protocol.md" in hint


def test_fields_of_a_newer_client_are_ignored() -> None:
    bench = Bench()
    bench.send(encoded(ApiKey.METADATA, [["t"], False, "", "newer"]))
    assert bench.calls[0][0] == METADATA


@pytest.mark.parametrize(
    ("header", "correlation"),
    [
        (b"", framing.UNKNOWN_CORRELATION),
        (b"GET / HTTP/1.1\r\n", framing.UNKNOWN_CORRELATION),
        (msgspec.msgpack.encode([1, 0]), framing.UNKNOWN_CORRELATION),
        (msgspec.msgpack.encode([1, 0, "7", None]), framing.UNKNOWN_CORRELATION),
        (msgspec.msgpack.encode([1, "0", 7, None]), 7),
        (msgspec.msgpack.encode([1, 0, True, None]), framing.UNKNOWN_CORRELATION),
        (b"\x91" * 100_000, framing.UNKNOWN_CORRELATION),
        (bytes(framing.MAX_HEADER_BYTES + 1), framing.UNKNOWN_CORRELATION),
    ],
)
def test_undecodable_header_gets_an_error_response(header: bytes, correlation: int) -> None:
    bench = Bench()
    bench.send(header)
    code, cause, _, answered = bench.refusal()
    assert code is ErrorCode.INVALID_REQUEST
    assert "header" in cause
    assert answered == correlation


def test_request_corrupted_in_transit_is_not_executed() -> None:
    """The correlation ID may be corrupt too, so the error must not match another request."""
    bench = Bench()
    header = framing.add_checksum(encoded(ApiKey.PRODUCE, PRODUCE), [b"batch"])
    bench.send(header, [b"botch"])
    for bit in range(8 * len(header)):
        flipped = bytearray(header)
        flipped[bit // 8] ^= 1 << bit % 8
        bench.send(bytes(flipped), [b"batch"])
    assert bench.calls == []
    assert {answer.correlation_id for answer, _ in bench.sent} == {framing.UNKNOWN_CORRELATION}
    assert len(bench.sent) == 1 + 8 * len(header)


def test_response_has_a_checksum_if_the_request_has_one() -> None:
    bench = Bench()
    header = encoded(ApiKey.METADATA, METADATA)
    bench.send(header)
    bench.send(framing.add_checksum(header, []))
    assert [answer.checksum is not None for answer, _ in bench.sent] == [False, True]


def test_oversized_message_gets_an_error_response() -> None:
    bench = Bench()
    header = encoded(ApiKey.PRODUCE, PRODUCE)
    bench.dispatcher.on_oversized(PEER, header, "too many frames", "send fewer")
    assert bench.refusal() == (ErrorCode.INVALID_REQUEST, "too many frames", "send fewer", 5)


def test_handler_error_becomes_the_response() -> None:
    bench = Bench()
    for error, code in ((Busy("full", hint="wait"), ErrorCode.BUSY),
                        (DiskFull("no space"), ErrorCode.DISK_FULL)):  # fmt: skip
        bench.raises = error
        bench.send(encoded(ApiKey.PRODUCE, PRODUCE))
        assert bench.refusal()[0] is code
    assert bench.dispatcher.internal_errors == 0
    assert len(bench.sessions) == 0


def test_handler_bug_is_logged_counted_and_reported_as_internal(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench()
    bench.raises = KeyError("planted")
    bench.send(encoded(ApiKey.PRODUCE, PRODUCE))
    assert bench.refusal()[0] is ErrorCode.INTERNAL
    assert bench.dispatcher.internal_errors == 1
    assert "planted" in caplog.text
    assert "Traceback" in caplog.text


def test_handler_bug_after_responding_sends_no_second_response() -> None:
    bench = Bench()

    def answer_and_fail(
        request: object, frames: list[memoryview], reply: Reply, now_ms: int
    ) -> None:
        reply.send(Done())
        raise KeyError("planted")

    bench.dispatcher = Dispatcher(
        {ApiKey.METADATA: answer_and_fail}, bench.sessions, now_ms=int, monotonic_ms=int
    )
    bench.send(encoded(ApiKey.METADATA, METADATA))
    assert len(bench.sent) == 1


def test_deferred_response_releases_flow_control_once() -> None:
    bench = Bench(max_session_requests=16)
    bench.answers = False
    header = encoded(ApiKey.PRODUCE, PRODUCE)
    for _ in range(17):
        bench.send(header)
    assert bench.refusal()[0] is ErrorCode.BUSY
    reply = bench.calls[0][2]
    reply.send(Done())
    with pytest.raises(AssertionError, match="at most one response"):
        reply.send(Done())
    bench.send(header)
    assert len(bench.calls) == 17


def test_shutdown_rejects_writes_but_serves_reads() -> None:
    bench = Bench()
    bench.dispatcher.stopping = True
    bench.send(encoded(ApiKey.DELETE_RECORDS, DeleteRecordsRequest("t", b"", 0, 1, 1000)))
    assert bench.refusal()[0] is ErrorCode.BROKER_STOPPING
    bench.send(encoded(ApiKey.METADATA, METADATA))
    bench.send(encoded(ApiKey.DESCRIBE_TOPIC, DescribeTopicRequest("t")))
    bench.send(encoded(ApiKey.PRODUCE, PRODUCE))  # each partition rejects produce itself
    assert len(bench.calls) == 3


def test_every_api_is_either_reading_or_writing() -> None:
    reading = {ApiKey.VERSIONS, ApiKey.METADATA, ApiKey.DESCRIBE_TOPIC, ApiKey.FETCH,
               ApiKey.LIST_OFFSETS, ApiKey.DESCRIBE_BROKER, ApiKey.DESCRIBE_CLUSTER,
               ApiKey.LIST_PLANS, ApiKey.FETCH_COMMITTED, ApiKey.LIST_GROUPS,
               ApiKey.DESCRIBE_ACCESS, ApiKey.DESCRIBE_SITE, ApiKey.EXPORT_GROUPS,
               ApiKey.EXPORT_ACCESS, ApiKey.REPORT_DIFFERENCES, ApiKey.DESCRIBE_BALANCER,
               ApiKey.BACKUP, ApiKey.PAUSE_COMMITS, ApiKey.CHANGE_HISTORY,
               ApiKey.LIST_TRANSACTIONS, ApiKey.CHECK_TRANSACTION,
               ApiKey.REPLICA_STATES, ApiKey.CAN_STOP, ApiKey.IN_SYNC, ApiKey.CHECK_PASSWORD,
               ApiKey.DESCRIBE_GROUP, ApiKey.WATCH_ENDS, ApiKey.SLOWEST_GROUPS,
               ApiKey.DIGEST_REPLICA, ApiKey.COUNT_RECORDS, ApiKey.CHECK_ALTERATION,
                   ApiKey.INSPECT_GROUP}  # fmt: skip
    assert set(ApiKey) == reading | WRITING_APIS | {ApiKey.PRODUCE}
    assert not reading & WRITING_APIS
    assert ApiKey.PRODUCE not in reading | WRITING_APIS


def test_reply_reports_the_available_buffer_space() -> None:
    bench = Bench()
    bench.answers = False
    bench.send(encoded(ApiKey.PRODUCE, PRODUCE))
    assert bench.calls[0][2].available_bytes == BrokerConfig().max_session_outbound_bytes


def test_client_disconnect_during_a_request_logs_no_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench()
    bench.answers = False
    bench.send(encoded(ApiKey.METADATA, METADATA))
    bench.gone = True
    with caplog.at_level(logging.INFO):
        bench.calls[0][2].send(Done())
    assert bench.sessions.drops.vanished == 1
    assert caplog.text == ""


def test_response_dropped_for_a_stalled_client_logs_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench(max_message_bytes=64 * 1024, max_session_outbound_bytes=64 * 1024)
    bench.transit = Stuck()
    bench.answers = False
    for correlation in (1, 2):
        bench.send(encoded(ApiKey.METADATA, METADATA, correlation=correlation))
    for call in bench.calls:
        call[2].send(Done(), [bytes(100_000)])
    assert bench.sessions.drops.outbound_full == 1
    assert "does not read its replies" in caplog.text
