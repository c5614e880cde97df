"""`Envelope` and its CloudEvents headers."""

import json
import random
import time
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from ringlog.client import Record
from ringlog.client.errors import DeserializationFailed, InvalidArgument, SerializationFailed
from ringlog.envelope import Envelope

REQUIRED = {"ce_specversion": "1.0", "ce_id": "7", "ce_source": "/shop", "ce_type": "sold"}


@dataclass
class Order:
    total: int


def envelope(**fields):
    return Envelope(**{"source": "shop", "type": "sold", **fields})


def event(value=None, content_type=None, **headers):
    headers = {**REQUIRED, "content-type": content_type, **headers}
    pairs = tuple((name, text.encode()) for name, text in headers.items() if text is not None)
    return Record(timestamp=5, value=value, headers=pairs)


def test_record_fields_have_defaults():
    assert Record(value=b"x") == Record("", 0, 0, -1, None, b"x", (), 1, 0)


def test_fields_and_their_defaults():
    before_ms = time.time() * 1000
    fields = msgspec.to_builtins(envelope())
    assert before_ms - 1 <= fields.pop("timestamp") <= time.time() * 1000 + 1
    assert uuid.UUID(fields.pop("id")) != uuid.UUID(envelope().id)
    expected = {"source": "shop", "type": "sold", "version": "v1", "payload": None, "headers": {}}
    assert fields == expected


def test_wire_format():
    headers = {"retry_count": 0, "trace_id": "abc"}
    sent = envelope(id="7", timestamp=1_700_000_000_000.25, payload=Order(3), headers=headers)
    assert sent.to_message() == {
        "value": b'{"total":3}',
        "headers": (
            ("ce_specversion", b"1.0"),
            ("ce_id", b"7"),
            ("ce_source", b"shop"),
            ("ce_type", b"sold"),
            ("ce_time", b"2023-11-14T22:13:20.000250Z"),
            ("ce_dataversion", b"v1"),
            ("content-type", b"application/json"),
            ("retry_count", b"0"),
            ("trace_id", b"abc"),
        ),
    }


@pytest.mark.parametrize(
    "fields",
    [
        *({"payload": payload} for payload in (None, "", "ü", 0, {"a": [1]}, b"", b"12", b"\xff")),
        {"version": "v2", "headers": {"ce_subject": "ü", "raw": b"\xff", "none": None, "no": ""}},
        {"payload": b"<a/>", "headers": {"content-type": "text/xml"}},
    ],
)
def test_round_trip(fields):
    sent = envelope(**fields)
    assert Envelope.from_record(Record(**sent.to_message())) == sent


@pytest.mark.parametrize(
    ("record", "payload"),
    [
        (event(b"[1]", "Application/JSON; charset=utf-8"), [1]),
        (event(b"[1]", "application/vnd.shop+json"), [1]),
        (event(b"[1]", "text/plain"), b"[1]"),
        (event(b"[1]"), [1]),
        (event(b"plain"), b"plain"),
        (event(None, "application/json"), None),
    ],
)
def test_reads_events_of_other_producers(record, payload):
    found = Envelope.from_record(record)
    assert (found.id, found.source, found.timestamp, found.version) == ("7", "/shop", 5, "v1")
    assert found.payload == payload


def test_reads_a_time_with_an_offset_and_nanoseconds():
    record = event(ce_time="1970-01-01t01:00:01.002000000+01:00")
    assert Envelope.from_record(record).timestamp == 1002


@pytest.mark.parametrize("deserialize", [bytes, json.loads])
def test_payload_type_converts_and_validates(deserialize):
    good, bad = (event(deserialize(one), "application/json") for one in (b'{"total":3}', b"{}"))
    assert Envelope.from_record(good, Order).payload == Order(3)
    with pytest.raises(DeserializationFailed, match="total"):
        Envelope.from_record(bad, Order)


@pytest.mark.parametrize(
    ("record", "cause"),
    [
        (Record(value=b"plain"), "no ce_specversion or ce_id"),
        (event(ce_id=""), "no ce_id header"),
        (event(ce_specversion="0.3"), "ce_specversion is '0.3'"),
        (event(ce_time="yesterday"), "ce_time"),
        (event(ce_time="2024-01-01T00:00:00"), "ce_time"),
        (event(b"{", "application/json"), "truncated"),
    ],
)
def test_invalid_record_is_refused(record, cause):
    with pytest.raises(DeserializationFailed, match=cause) as caught:
        Envelope.from_record(record)
    assert caught.value.record is record


@pytest.mark.parametrize(
    ("fields", "error", "cause"),
    [
        ({"id": 7}, InvalidArgument, "id is 7"),
        ({"source": ""}, InvalidArgument, "source"),
        ({"timestamp": time.time_ns()}, InvalidArgument, "milliseconds"),
        ({"timestamp": float("nan")}, InvalidArgument, "milliseconds"),
        ({"headers": {"ce_id": "8"}}, InvalidArgument, "reserved"),
        ({"source": "\ud800"}, InvalidArgument, "UTF-8"),
        ({"headers": {"tags": []}}, InvalidArgument, "tags"),
        ({"payload": object()}, SerializationFailed, "JSON"),
    ],
)
def test_invalid_envelope_is_refused(fields, error, cause):
    with pytest.raises(error, match=cause):
        envelope(**fields).to_message()


def test_dict_form_has_its_timestamp_in_seconds():
    fields = {
        "id": "7",
        "timestamp": 1_700_000_000.123,
        "source": "shop",
        "type": "sold",
        "version": "v1",
        "payload": {"total": 3},
        "headers": {"retry_count": 0, "trace_id": "abc"},
    }
    found = Envelope.from_dict(fields)
    assert found.timestamp == 1_700_000_000_123
    assert found.to_dict() == fields
    for sent in (envelope() for _ in range(100)):
        assert Envelope.from_dict(json.loads(json.dumps(sent.to_dict()))) == sent


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"source": "shop"}, "argument 'type'"),
        ({"source": "shop", "type": "sold", "body": 1}, "argument 'body'"),
        ({"source": "shop", "type": "sold", "timestamp": 1.7e12}, "in seconds"),
        ({"source": "shop", "type": "sold", "timestamp": "now"}, "in seconds"),
        ({"source": "shop", "type": "sold", "headers": [1]}, "not a mapping"),
        ("{}", "not a mapping"),
    ],
)
def test_invalid_dict_is_refused(fields, cause):
    with pytest.raises(InvalidArgument, match=cause):
        Envelope.from_dict(fields)


def test_a_timestamp_in_seconds_is_refused_but_a_time_in_1970_can_be_read():
    with pytest.raises(InvalidArgument, match="looks like seconds"):
        envelope(timestamp=1_700_000_000)
    sent = Envelope.from_dict({"source": "shop", "type": "old", "timestamp": 1_700_000})
    assert sent.timestamp == 1_700_000_000
    assert Envelope.from_record(Record(**sent.to_message())) == sent


def test_default_id_is_what_the_uuid_module_makes_of_the_same_bytes(monkeypatch):
    rng = random.Random(1)
    for _ in range(200):
        data = rng.randbytes(16)
        with monkeypatch.context() as patch:
            patch.setattr("os.urandom", lambda _size, data=data: data)
            assert envelope().id == str(uuid.uuid4())


def test_time_is_rounded_to_the_nearest_microsecond():
    rng = random.Random(1)
    times = [0, -1.5, 1_700_000_000_000, *(rng.uniform(1e10, 1e13) for _ in range(2000))]
    for time_ms in times:
        exact = datetime(1970, 1, 1, tzinfo=UTC) + time_ms * timedelta(milliseconds=1)
        headers = dict(envelope(timestamp=time_ms).to_message()["headers"])
        assert headers["ce_time"].decode() == exact.isoformat().replace("+00:00", "Z")
