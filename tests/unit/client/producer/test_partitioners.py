"""Check the partitioners against published test vectors. See also `tests/compat/kafka_formats`."""

import hashlib
import re
import zlib

import pytest

from ringlog.client.errors import InvalidArgument, UnknownPartition
from ringlog.client.producer.partitioners import (
    crc32_partition,
    md5_partition,
    murmur2,
    murmur2_partition,
    partitioner,
)

# From Kafka's UtilsTest.testMurmur2, as signed 32-bit numbers.
MURMUR2 = [
    (b"21", -973932308),
    (b"foobar", -790332482),
    (b"a-little-bit-long-string", -985981536),
    (b"a-little-bit-longer-string", -1486304829),
    (b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58897971),
    (b"abc", 479470107),
]


@pytest.mark.parametrize(("key", "signed"), MURMUR2)
def test_murmur2_gives_the_published_values(key: bytes, signed: int) -> None:
    assert murmur2(key) == signed % 2**32
    assert murmur2_partition(key, 1000) == (signed & 0x7FFFFFFF) % 1000


def test_crc32_matches_librdkafkas_consistent_partitioner() -> None:
    # The standard CRC-32 (IEEE) check value: "123456789" -> 0xCBF43926.
    assert zlib.crc32(b"123456789") == 0xCBF43926
    assert crc32_partition(b"123456789", 100) == 0xCBF43926 % 100
    assert crc32_partition(b"", 7) == 0


def test_md5_matches_the_published_digest() -> None:
    expected = int(hashlib.md5(b"order-1").hexdigest(), 16) % 12
    assert md5_partition(b"order-1", 12) == expected
    # RFC 1321: MD5 ("abc") = 900150983cd24fb0d6963f7d28e17f72
    assert md5_partition(b"abc", 10**40) == 0x900150983CD24FB0D6963F7D28E17F72


@pytest.mark.parametrize("name", ["crc32", "murmur2", "md5"])
def test_named_partitioners_stay_in_range(name: str) -> None:
    choose = partitioner(name)
    seen = {choose(b"key-%d" % number, 3) for number in range(200)}
    assert seen == {0, 1, 2}


def test_custom_partitioner_is_called() -> None:
    def choose(key: bytes, partitions: int) -> int:
        return len(key) % partitions

    assert partitioner(choose)(b"abc", 2) == 1


@pytest.mark.parametrize("bad", ["crc", "", 3])
def test_invalid_partitioner_is_rejected(bad: object) -> None:
    with pytest.raises(InvalidArgument, match="crc32, murmur2, md5"):
        partitioner(bad)  # type: ignore[arg-type]  # on purpose


class Whole:
    """An integer type from a third-party library."""

    def __init__(self, number: int) -> None:
        self._number = number

    def __index__(self) -> int:
        return self._number


def test_custom_partitioner_result_is_converted_to_int() -> None:
    chosen = partitioner(lambda _key, partitions: Whole(partitions - 1))  # type: ignore[arg-type, return-value]  # on purpose
    assert type(chosen(b"k", 3)) is int
    assert chosen(b"k", 3) == 2


@pytest.mark.parametrize("result", [1.0, True, "1", None, b"1", Whole])
def test_non_integer_result_error_names_the_partitioner(result: object) -> None:
    def mine(_key: bytes, _partitions: int) -> int:
        return result  # type: ignore[return-value]  # on purpose

    with pytest.raises(InvalidArgument, match=f"mine returned {re.escape(repr(result))}") as caught:
        partitioner(mine)(b"k", 3)
    assert "an int from 0 to 2" in caught.value.hint


@pytest.mark.parametrize("result", [-1, 3])
def test_out_of_range_result_error_names_the_partitioner(result: int) -> None:
    with pytest.raises(
        UnknownPartition, match=f"returned {result}, but the topic has 3 partitions"
    ):
        partitioner(lambda _key, _partitions: result)(b"k", 3)
