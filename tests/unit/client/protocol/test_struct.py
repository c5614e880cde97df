"""Numbers of all bodies."""

import msgspec
import pytest

from ringlog.client.protocol.framing import MalformedFrame, decode_body
from ringlog.client.protocol.messages import APIS, ApiKey, DeleteRecordsRequest


@pytest.mark.parametrize("number", [2**63, 2**64 - 1])
def test_a_number_of_more_than_63_bits_is_refused_with_its_place(number: int) -> None:
    decoder = msgspec.msgpack.Decoder(APIS[ApiKey.DELETE_RECORDS].request)
    largest = DeleteRecordsRequest("t", b"", 0, 2**63 - 1, -(2**63))
    assert decode_body(msgspec.Raw(msgspec.msgpack.encode(largest)), decoder) == largest
    raw = msgspec.Raw(msgspec.msgpack.encode(["t", b"", 0, number, 0]))
    with pytest.raises(MalformedFrame, match=r"\$\[3\]"):
        decode_body(raw, decoder)


def test_no_body_has_a_number_without_bounds() -> None:
    for api in APIS.values():
        for kind in (api.request, api.response):
            assert not unbounded(msgspec.inspect.type_info(kind)), kind


def unbounded(info: msgspec.inspect.Type) -> bool:
    """Whether an integer without an upper bound is somewhere in a type."""
    match info:
        case msgspec.inspect.IntType():
            return info.le is None
        case msgspec.inspect.StructType():
            # Errors travel from brokers to clients only, and name codes.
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
