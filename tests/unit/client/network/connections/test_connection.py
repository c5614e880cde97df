"""The handshake, version negotiation, and encoding and decoding on one connection."""

import pytest

from ringlog.client.errors import Busy, InvalidArgument, UnsupportedVersion
from ringlog.client.network.connections.connection import HANDSHAKE_ID, Connection, read_response
from ringlog.client.network.requests import ANY_BROKER, Request
from ringlog.client.protocol import framing
from ringlog.client.protocol.framing import MalformedFrame
from ringlog.client.protocol.messages import (
    APIS,
    ApiKey,
    ApiVersions,
    Done,
    InitProducerIdRequest,
    InitProducerIdResponse,
    VersionsResponse,
)

ROWS = [ApiVersions(int(key), api.min_version, api.max_version) for key, api in APIS.items()]


def greeted(rows: list[ApiVersions]) -> Connection:
    connection = Connection("a:1")
    connection.on_handshake(VersionsResponse("c", 4, "2.0", rows, 77, 5, 0), "0.1.0")
    return connection


def request() -> Request:
    return Request(
        ANY_BROKER, InitProducerIdRequest(), [b"p"], timeout_ms=1, on_done=lambda _a, _n: None
    )


def test_handshake_identifies_the_client() -> None:
    header = framing.decode_request(Connection("a:1").handshake_request("me", "0.1.0"))
    assert (header.api_key, header.correlation_id) == (int(ApiKey.VERSIONS), HANDSHAKE_ID)
    assert b"me" in bytes(header.body)
    assert b"0.1.0" in bytes(header.body)


def test_handshake_response_is_stored() -> None:
    connection = greeted(ROWS)
    assert (connection.broker_id, connection.cluster_id, connection.max_message_bytes) == (
        4,
        "c",
        77,
    )


@pytest.mark.parametrize(("theirs", "chosen"), [((0, 9), 0), ((0, 0), 0)])
def test_newest_common_version_is_used(theirs: tuple[int, int], chosen: int) -> None:
    connection = greeted([*ROWS, ApiVersions(int(ApiKey.PRODUCE), *theirs)])
    assert connection.version_of(ApiKey.PRODUCE, "0.1.0") == chosen


@pytest.mark.parametrize("theirs", [(1, 2), (7, 9)])
def test_version_mismatch_names_both_sides(theirs: tuple[int, int]) -> None:
    connection = greeted([*ROWS, ApiVersions(int(ApiKey.PRODUCE), *theirs)])
    with pytest.raises(UnsupportedVersion, match=f"{theirs[0]} to {theirs[1]}.*ringlog 0.1.0"):
        connection.version_of(ApiKey.PRODUCE, "0.1.0")


def test_broker_without_the_metadata_api_is_rejected() -> None:
    with pytest.raises(UnsupportedVersion, match="no version of METADATA"):
        greeted([row for row in ROWS if row.api_key != ApiKey.METADATA])


def test_request_is_encoded_as_header_and_payload_frames() -> None:
    one = request()
    one.correlation_id = 12
    header, *frames = greeted(ROWS).encode(one, "0.1.0")
    assert framing.decode_request(bytes(header)).correlation_id == 12
    assert frames == [b"p"]


def test_frame_above_the_broker_limit_is_not_sent() -> None:
    one, connection = request(), greeted(ROWS)
    one.frames = [b"p", bytes(77)]
    assert len(connection.encode(one, "0.1.0")) == 3
    one.frames = [b"p", bytes(78)]
    with pytest.raises(InvalidArgument, match="78 bytes, but max_message_bytes of a:1 is 77"):
        connection.encode(one, "0.1.0")


def test_response_is_decoded_by_the_request_type() -> None:
    waiting = {3: request()}
    good = read_response([framing.encode_response(3, None, InitProducerIdResponse(5, 0))], waiting)
    assert good is not None
    assert good.body == InitProducerIdResponse(5, 0)
    bad = read_response([framing.encode_response(3, Busy("full").info(), None)], waiting)
    assert bad is not None
    assert isinstance(bad.error, Busy)
    assert read_response([framing.encode_response(4, None, Done())], waiting) is None
    with pytest.raises(MalformedFrame):
        read_response([framing.encode_response(3, None, Done())], waiting)
