"""Seeded calls of every compiled module, whose results must not depend on how it runs.

    python -m tests.unit.speedups.seeded ROUNDS SEED

prints whether the code is compiled, and then a line with the result or the error of each call.
"""

import logging
import random
import sys
from array import array
from collections import OrderedDict
from datetime import UTC, datetime
from decimal import Decimal
from http import HTTPMethod, HTTPStatus
from uuid import UUID

from ringlog import speedups
from ringlog.client import Record as ClientRecord
from ringlog.client.fetch.parsed_values import with_values
from ringlog.client.producer.key_hashes import crc32, murmur2
from ringlog.client.tables.json_rows import join_rows
from ringlog.client.values.plain_values import is_plain
from ringlog.storage.records import chains, decoder
from ringlog.storage.records.codec import Record, encode_batch
from ringlog.storage.records.gaps import gap_batch
from ringlog.storage.records.small_batches import decode_run, leading_run
from tests.unit.speedups import test_runs, test_small_batches
from tests.unit.speedups.comparison import EDGE_NUMBERS, damage, parse, random_batch
from tests.unit.speedups.json_values import ATTRIBUTES_OF, Text, random_value
from tests.unit.speedups.test_ack import consumer_with_block, fast_ack
from tests.unit.speedups.test_append import NOW_MS, OPENING, make_send_path, send
from tests.unit.speedups.test_checksum import large_batches
from tests.unit.speedups.test_rows import lengths


class Blob(bytes):
    __slots__ = ()


# Compiled code enforces its annotations, and its integers wrap.
FIELDS = (None, b"", b"v", b"x" * 70_000, "text", "é", "\ud800", 7, 1.5, UUID(int=1))
FIELDS += (Blob(b"blob"), Text("sub"), HTTPMethod.GET, bytearray(b"array"), memoryview(b"view"))
NUMBERS = (*EDGE_NUMBERS, 2, 2**63, 2**70, True, 1.0, "1", HTTPStatus.OK, Decimal(1))
TIMES = (*NUMBERS, NOW_MS, datetime(2020, 1, 1, tzinfo=UTC))


def outcome(function, *arguments, **keywords):
    try:
        return function(*arguments, **keywords)
    except Exception as error:  # noqa: BLE001 it is a result
        return type(error).__name__, str(error)


def decoding(rng):
    data, header = damage(rng, random_batch(rng))
    limits = header, rng.choice((0, 0, 2)), rng.choice((3, 1000))
    yield outcome(decoder.read_records, data, Record, *limits, (), rng.choice((None, parse)))
    yield outcome(decoder.locate, data, *limits)
    yield outcome(decoder.survey, data, *limits, releases_gil=True)
    yield outcome(decoder.offset_deltas, data, header)
    yield outcome(decoder.columns, [(data, header, 3, 2**63 - 1)], rng.choice((-1, 6)), 2**63 - 1)


def encoding(rng):
    yield random_batch(rng)
    times = [rng.choice((-1, 0, NOW_MS, 2**62, 2**63 - 1)) for _ in range(3)]
    values = [rng.choice((None, bytes(rng.choice((0, 63, 64, 5000, 70_000))))) for _ in times]
    yield outcome(encode_batch, values, timestamps=times)


def small_batches(rng):
    log = bytes(test_small_batches.random_log(rng))
    for data in map(memoryview, test_runs.with_damage(rng, log)):
        yield leading_run(data, 10, test_small_batches.EPOCH, checks_crc=True)
        yield outcome(decode_run, Record, data, 10, test_small_batches.EPOCH, ())


def runs(rng):
    log, end = test_runs.random_log(rng, odd_share=0.1, transactional_share=rng.choice((0, 0.5)))

    def outcome_at(producer, offset):
        return ("committed", "aborted", "lost")[(producer + offset) % 3]

    for data in test_runs.with_damage(rng, log):
        yield chains.find_run(data, rng.choice((30, 2**63 - 1)), checks_crc=True)
        yield outcome(chains.stamp_batches, data, 9, drops_producers=rng.random() < 0.5)
    yield outcome(chains.view_batches, log, 10, end, outcome_at, gap_batch)


def hashing(rng):
    key = rng.randbytes(rng.randrange(200))
    yield crc32(key), murmur2(key)
    if rng.random() < 0.1:
        yield chains.crc_by_headers(large_batches(rng), rng.getrandbits(32))


def sending(rng):
    send_path = make_send_path(rng.choice(("crc32", "murmur2")), batch_size=8, batch_bytes=200_000)

    def sometimes(choices):
        return rng.choice(choices) if rng.random() < 0.3 else None

    def sent(*call):
        delivery = send(send_path, *call)
        return delivery.batch.partition, delivery.index

    yield [sent(*call) for call in OPENING]
    for _ in range(8):
        name, content = rng.choice(("a", "a", "é", Text("a"), b"a")), rng.choice(FIELDS)
        headers = rng.choice((dict, OrderedDict, list, tuple))([(name, content)])
        fields = sometimes(FIELDS), sometimes(FIELDS), sometimes([headers])
        yield outcome(
            sent, rng.choice(("t", Text("t"))), *fields, sometimes(NUMBERS), sometimes(TIMES)
        )
    for batch in send_path.accumulator.live:
        size_bytes = batch.measure()
        batch.encode(batch.take_columns(NOW_MS), None)
        yield size_bytes, bytes(batch.body.data)


def acking(rng):
    consumer, block = consumer_with_block(bytes(rng.choices((0, 0, 1, 4), k=4)))
    offset = rng.choice((rng.randrange(999, 1005), rng.choice((*EDGE_NUMBERS, 2**70, None))))
    record = ClientRecord(
        "orders", rng.choice((300, 0)), offset, value=b"1", attempt=rng.choice((1, 2))
    )
    yield fast_ack(consumer, record), block.marks
    yield with_values([record], int)


def json_values(rng):
    yield is_plain(random_value(rng), ATTRIBUTES_OF)
    texts = [
        rng.choice((None, b"", b"plain" * 9, b'"', b"\\", b"\x1f", "é".encode())) for _ in "abc"
    ]
    columns = [
        (b'"a":', None, None, b"1\n2.5\n"),
        (b',"b":', array("q", [1, 2]).tobytes(), lengths(texts), b"".join(filter(None, texts))),
    ]
    yield join_rows(columns, 2)


CASES = (decoding, encoding, small_batches, runs, hashing, sending, acking, json_values)


def fuzz(rounds, seed):
    """Return a line for each call."""
    lines = []
    for case in CASES:
        rng = random.Random(seed)
        for number in range(rounds):
            lines += [
                f"{case.__name__} {number}: {crc32(text.encode()):08x} {text[:200]}"
                for text in map(ascii, case(rng))
            ]
    return lines


if __name__ == "__main__":
    logging.disable()
    sys.stdout.write("\n".join([speedups.describe(), *fuzz(*map(int, sys.argv[1:]))]))
