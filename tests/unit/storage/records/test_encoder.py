"""Tests of the Python encoder against the documented format."""

from ringlog.storage.records.encoder import write_records


def test_plain_records_match_the_documented_format():
    # length 8, attributes, time, offset, no key, value of 2, no headers; then offset 1
    assert write_records([b"hi", b""], None, None, None, None).hex(" ") == (
        "10 00 00 00 01 04 68 69 00 0c 00 00 02 01 00 00"
    )


def test_key_headers_and_deltas_match_the_documented_format():
    # length 12, attributes, time -1, offset 64, key of 1, no value, one header without a value
    assert write_records([None], [b"k"], [[("ä", None)]], [-1], [64]).hex(" ") == (
        "18 00 01 80 01 02 6b 01 02 04 c3 a4 01"
    )
