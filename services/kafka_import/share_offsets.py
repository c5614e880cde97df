"""DescribeShareGroupOffsets, which kafka-python lacks, in a form that its connections can send."""

import warnings
from typing import BinaryIO

from ringlog.broker.kafka import codec
from ringlog.broker.kafka.messages import share

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # about how it loads its schemas
    from kafka.protocol.api_header import RequestHeader, ResponseHeader

_VERSION = 0


class _ResponseReader:
    """What a connection keeps for a request in flight, and reads the response with."""

    def __init__(self, correlation_id: int) -> None:
        self.correlation_id = correlation_id

    def get_response_class(self) -> _ResponseReader:
        return self

    def parse_header(self, data: BinaryIO) -> object:
        return ResponseHeader.decode(data, flexible=True)

    def decode(self, data: BinaryIO) -> share.DescribeShareGroupOffsetsResponse:
        return codec.decode(share.DescribeShareGroupOffsetsResponse, _VERSION, data.read())


class ShareOffsetsRequest:
    """Asks a coordinator for all start offsets of a share group."""

    API_VERSION = _VERSION

    def __init__(self, group_id: str) -> None:
        asked = share.DescribeShareGroupOffsetsRequestGroup(group_id, topics=None)
        self._body = share.DescribeShareGroupOffsetsRequest([asked])
        self._encoded_header = b""
        self.header: _ResponseReader | None = None

    def with_header(self, correlation_id: int, client_id: str) -> None:
        """Prepare the request for one connection."""
        self.header = _ResponseReader(correlation_id)
        self._encoded_header = RequestHeader(
            request_api_key=self._body.api.key,
            request_api_version=_VERSION,
            correlation_id=correlation_id,
            client_id=client_id,
        ).encode(flexible=True)

    def encode(self, **_options: bool) -> bytes:
        """Return the request with its size and header."""
        data = self._encoded_header + codec.encode(self._body, _VERSION)
        return len(data).to_bytes(4) + data

    def expect_response(self) -> bool:
        """Return True, since the broker always responds."""
        return True
