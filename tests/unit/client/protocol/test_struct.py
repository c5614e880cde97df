"""Integer bounds in message bodies."""

import msgspec
import pytest

from ringlog.client.protocol.framing import MalformedFrame, decode_body
from ringlog.client.protocol.messages import APIS, ApiKey, DeleteRecordsRequest


@pytest.mark.parametrize("number", [2**63, 2**64 - 1])
def test_integer_above_int64_is_rejected_with_its_position(number: int) -> None:
    decoder = msgspec.msgpack.Decoder(APIS[ApiKey.DELETE_RECORDS].request)
    largest = DeleteRecordsRequest("t", b"", 0, 2**63 - 1, -(2**63))
    assert decode_body(msgspec.Raw(msgspec.msgpack.encode(largest)), decoder) == largest
    raw = msgspec.Raw(msgspec.msgpack.encode(["t", b"", 0, number, 0]))
    with pytest.raises(MalformedFrame, match=r"\$\[3\]"):
        decode_body(raw, decoder)


def test_every_message_integer_is_bounded() -> None:
    for api in APIS.values():
        for kind in (api.request, api.response):
            assert not unbounded(msgspec.inspect.type_info(kind)), kind


def unbounded(info: msgspec.inspect.Type) -> bool:
    """Return True if the type contains an integer without an upper bound."""
    match info:
        case msgspec.inspect.IntType():
            return info.le is None
        case msgspec.inspect.StructType():
            # Errors are exempt, since only brokers send them.
            is_error = info.cls.__name__ == "ErrorInfo"
            return not is_error and any(unbounded(field.type) for field in info.fields)
        case msgspec.inspect.ListType() | msgspec.inspect.VarTupleType():
            return unbounded(info.item_type)
        case msgspec.inspect.DictType():
            return unbounded(info.key_type) or unbounded(info.value_type)
        case msgspec.inspect.UnionType():
            return any(map(unbounded, info.types))
        case _:
            return False
