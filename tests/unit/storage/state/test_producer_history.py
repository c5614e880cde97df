"""`ProducerHistory` after truncations, compared with a full replay."""

import random
import tracemalloc

import msgspec
import pytest

from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.producer_state import (
    SPAN_BATCHES,
    ProducerHistory,
    ProducerTable,
    TableSnapshot,
)
from ringlog.storage.types import Offset, ProducerId

PLAIN = read_header(encode_batch([b"v"], timestamps=1))


def header(producer: int, sequence: int) -> BatchHeader:
    return msgspec.structs.replace(
        PLAIN, producer_id=ProducerId(producer), producer_epoch=0, base_sequence=sequence
    )


def replayed(batches: list[tuple[BatchHeader, Offset]]) -> TableSnapshot:
    table = ProducerTable()
    for batch, offset in batches:
        table.note(batch, offset)
    return table.snapshot()


@pytest.mark.parametrize("span", [1, 2, 5, 1000])
def test_truncation_matches_a_replay_or_requires_a_rebuild(span: int) -> None:
    rng = random.Random(span)
    history = ProducerHistory(ProducerTable(), Offset(0), span=span)
    batches: list[tuple[BatchHeader, Offset]] = []
    deep = 0
    for step in range(600):
        if rng.random() < 0.9 or not batches:
            offset = Offset(batches[-1][1] + 1 if batches else 0)
            batch = header(rng.choice([-1, 1, 2]), step)
            history.note(batch, offset)
            batches.append((batch, offset))
        else:
            cut = rng.randrange(max(0, len(batches) - 2 * span - 3), len(batches) + 1)
            offset = Offset(cut)
            batches = batches[:cut]
            if not history.truncate(offset):
                deep += 1
                assert history.snapshot() is None
                with pytest.raises(AssertionError, match="replayed"):
                    _ = history.table
                later = (header(2, step), offset)
                history.note(*later)
                history.finish_rebuild(replayed(batches), offset)
                batches.append(later)
        assert history.snapshot() == replayed(batches)
    assert (deep > 0) == (span < 1000)
    assert len(history._batches) <= 2 * span


def test_history_stays_small_with_many_producers() -> None:
    for producers in (1, 1000):
        history = ProducerHistory(ProducerTable(), Offset(0))
        for number in range(5000):
            history.note(header(number % producers, number // producers), Offset(number))
        assert SPAN_BATCHES <= len(history._batches) <= 2 * SPAN_BATCHES


@pytest.mark.own_process
def test_inactive_producer_takes_a_few_hundred_bytes() -> None:
    tracemalloc.start()
    try:
        history = ProducerHistory(ProducerTable(), Offset(0))
        for number in range(3000):
            history.note(header(number, 0), Offset(number))
        taken_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert taken_bytes < 3000 * 400


def test_obsolete_rebuild_result_is_ignored() -> None:
    history = ProducerHistory(ProducerTable(), Offset(50))
    assert not history.truncate(Offset(40))
    assert not history.truncate(Offset(30))
    history.finish_rebuild(replayed([(header(1, 0), Offset(39))]), Offset(40))
    assert history.snapshot() is None
    history.finish_rebuild(replayed([(header(1, 0), Offset(29))]), Offset(30))
    assert history.snapshot() == replayed([(header(1, 0), Offset(29))])


def test_truncation_above_a_pending_rebuild_keeps_waiting_for_it() -> None:
    history = ProducerHistory(ProducerTable(), Offset(50))
    assert not history.truncate(Offset(40))
    history.note(header(1, 0), Offset(40))
    history.note(header(1, 1), Offset(41))
    assert not history.truncate(Offset(41))
    history.finish_rebuild(TableSnapshot(), Offset(40))
    assert history.snapshot() == replayed([(header(1, 0), Offset(40))])


def test_restart_discards_the_history() -> None:
    history = ProducerHistory(ProducerTable(), Offset(0))
    history.note(header(1, 0), Offset(0))
    snapshot = replayed([(header(9, 4), Offset(70))])
    history.restart(snapshot, Offset(71))
    assert history.table.snapshot() == snapshot
    assert not history.truncate(Offset(70))
