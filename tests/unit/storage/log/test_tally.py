"""The tally and the arrival times, compared with a model that remembers every offset."""

import random
from itertools import accumulate

import pytest
from msgspec.structs import replace

from ringlog.storage.log import tally as limits
from ringlog.storage.log.arrivals import Arrivals
from ringlog.storage.log.tally import Reader, Tally
from ringlog.storage.records.batch import TRANSACTIONAL_FLAG, read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.records.markers import marker_batch

PLAIN = read_header(encode_batch([b"x"]))
ANYONE = Reader(b"")


def write(rng, steps):
    """Return the tally of three interleaved producers, and whether each offset has a record."""
    tally, is_record, opened = Tally(0), [], {}

    def end(producer, commits):
        marker = read_header(marker_batch(commits=commits, producer_id=producer))
        tally.note(marker, len(is_record), b"")
        is_record.append(False)
        for offset in opened.pop(producer):
            is_record[offset] = commits

    for _ in range(steps):
        producer, count, start = rng.randrange(4), rng.randint(1, 3), len(is_record)
        if producer in opened and rng.random() < 0.6:
            end(producer, rng.random() < 0.7)
            continue
        if producer:
            header = replace(PLAIN, attributes=TRANSACTIONAL_FLAG, producer_id=producer)
            tally.note(replace(header, last_offset_delta=count - 1, record_count=count), start, b"")
            opened.setdefault(producer, []).extend(range(start, start + count))
        is_record += [True] * count
    return tally, is_record


@pytest.mark.parametrize("steps", [300, 60_000])
@pytest.mark.parametrize("seed", range(2))
def test_a_count_is_exact_or_a_close_upper_bound(seed, steps):
    rng = random.Random(seed)
    tally, is_record = write(rng, steps)
    before, size = [0, *accumulate(is_record)], len(is_record)
    for _ in range(500):
        start = rng.randrange(size)
        end = rng.choice([size, rng.randint(start + 1, size)])
        count, is_exact = tally.count(start, end, ANYONE)
        error = count - (before[end] - before[start])
        assert 0 <= error <= (0 if is_exact else (size - start) // 16)
        assert is_exact or size - start > limits.UNMERGED_SPANS
        if count and size - start <= limits.UNMERGED_SPANS:
            assert tally.first_record(start, end, ANYONE) == is_record.index(True, start)


def test_a_count_from_before_the_log_was_opened_is_a_bound():
    assert Tally(5).count(4, 9, ANYONE) == (5, False)
    assert Tally(5).count(5, 9, ANYONE) == (4, True)


def test_arrival_times_stay_close_and_few():
    rng, arrivals, times_ms = random.Random(1), Arrivals(), [0]
    arrivals.note(0, 0)
    for offset in range(1, 30_000):
        times_ms.append(times_ms[-1] + rng.choice([1_000] * 500 + [3_600_000]))
        arrivals.note(offset, times_ms[-1])
    assert len(arrivals.flat()) < 600
    for offset, time_ms in enumerate(times_ms):
        assert 0 <= time_ms - arrivals.time_of(offset) <= (times_ms[-1] - time_ms) // 6


def test_no_record_arrives_after_a_clock_that_was_set_back():
    arrivals = Arrivals()
    for offset, time_ms in enumerate([1_000, 900_000, 901_000, 5_000]):
        arrivals.note(offset, time_ms)
    assert [arrivals.time_of(offset) for offset in range(4)] == [1_000, 5_000, 5_000, 5_000]
