"""`ProducerTable` compared with a reference model that keeps every batch ever appended.

The model searches its whole history for each decision, and has no per-producer state or eviction
order. Both must make the same decision for every batch.
"""

from typing import NamedTuple

from hypothesis import event, given
from hypothesis import strategies as st

from ringlog.storage.errors import ProducerFenced, SequenceError
from ringlog.storage.records.batch import BatchHeader, read_header
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.producer_state import (
    MAX_SEQUENCE,
    ProducerTable,
    TableSnapshot,
    decode_snapshot,
)
from ringlog.storage.types import LeaderEpoch, Offset, Position, ProducerId

MAX_PRODUCERS = 3
REMEMBERED = 16
MODULUS = MAX_SEQUENCE + 1


class Appended(NamedTuple):
    producer_id: int
    epoch: int
    base_sequence: int
    records: int
    offset: int


class HistoryModel:
    """The reference model: all appended batches in offset order."""

    def __init__(self) -> None:
        self.history: list[Appended] = []

    def known(self) -> list[int]:
        """Return the `MAX_PRODUCERS` most recently active producers, least recent first."""
        known: list[int] = []
        for batch in reversed(self.history):
            if batch.producer_id not in known and len(known) < MAX_PRODUCERS:
                known.append(batch.producer_id)
        return known[::-1]

    def batches_of(self, producer_id: int) -> list[Appended]:
        """Return the producer's recent batches from its latest epoch, since its last eviction."""
        mine: list[Appended] = []
        others: set[int] = set()
        for batch in reversed(self.history):
            if batch.producer_id == producer_id:
                if len(others) >= MAX_PRODUCERS:
                    break
                if mine and batch.epoch != mine[-1].epoch:
                    break
                mine.append(batch)
                others = set()
            else:
                others.add(batch.producer_id)
        return mine[:REMEMBERED][::-1]

    def decision(self, header: BatchHeader) -> object:
        if header.producer_id == -1 or header.producer_id not in self.known():
            return "append"
        batches = self.batches_of(header.producer_id)
        newest = batches[-1]
        if header.producer_epoch < newest.epoch:
            return "fenced"
        if header.producer_epoch > newest.epoch:
            return "append" if header.base_sequence == 0 else ("expected", 0)
        expected = (newest.base_sequence + newest.records) % MODULUS
        if header.base_sequence == expected:
            return "append"
        for batch in batches:
            if (batch.base_sequence, batch.records) == (header.base_sequence, header.record_count):
                return ("duplicate", batch.offset)
        return ("expected", expected)


def header_of(producer_id: int, epoch: int, sequence: int, count: int) -> BatchHeader:
    return BatchHeader(
        Offset(0), 100, LeaderEpoch(0), 0, 0, count - 1, 0, 0, ProducerId(producer_id), epoch,
        sequence, count,
    )  # fmt: skip


def table_decision(table: ProducerTable, header: BatchHeader) -> object:
    try:
        offset = table.check(header)
    except ProducerFenced:
        return "fenced"
    except SequenceError as error:
        return ("expected", error.expected)
    return "append" if offset is None else ("duplicate", offset)


class Step(NamedTuple):
    """A producer's next batch, described relative to its previous batches."""

    producer_id: int
    back: int
    """0 sends a new batch, and k resends the k-th most recent batch."""
    records: int
    epoch_step: int
    shift: int
    """An error added to the sequence number, 0 for a correct producer."""


STEPS = st.lists(
    st.builds(
        Step,
        producer_id=st.sampled_from([-1, 1, 1, 1, 2, 2, 3, 4, 5]),
        back=st.sampled_from([0, 0, 0, 0, 0, 0, 1, 2, 15, 16, 17]),
        records=st.integers(1, 3),
        epoch_step=st.sampled_from([0] * 12 + [1, -1]),
        shift=st.sampled_from([0] * 12 + [1, -1]),
    ),
    max_size=80,
)
FIRST_SEQUENCES = st.sampled_from([0, 5, MAX_SEQUENCE - 20, MAX_SEQUENCE - 1, MAX_SEQUENCE])


def next_header(step: Step, sent: list[BatchHeader], first_sequence: int) -> BatchHeader:
    """Return the batch header for a step, given the batches appended so far."""
    if step.producer_id == -1:
        return header_of(-1, -1, -1, step.records)
    mine = [header for header in sent if header.producer_id == step.producer_id]
    if not mine:
        return header_of(step.producer_id, 1, first_sequence, step.records)
    if 0 < step.back <= len(mine):
        again = mine[-step.back]
        return header_of(
            step.producer_id,
            max(0, again.producer_epoch + step.epoch_step),
            (again.base_sequence + step.shift) % MODULUS,
            again.record_count,
        )
    last = mine[-1]
    sequence = 0 if step.epoch_step > 0 else last.base_sequence + last.record_count
    return header_of(
        step.producer_id,
        last.producer_epoch + step.epoch_step,
        (sequence + step.shift) % MODULUS,
        step.records,
    )


@given(STEPS, FIRST_SEQUENCES)
def test_every_decision_matches_the_model(steps: list[Step], first: int) -> None:
    table = ProducerTable(max_producers=MAX_PRODUCERS, remembered=REMEMBERED)
    model = HistoryModel()
    sent: list[BatchHeader] = []
    for step in steps:
        header = next_header(step, sent, first)
        if header.producer_id != -1 and header.producer_epoch < 0:
            continue
        expected = model.decision(header)
        event(str(expected[0]) if isinstance(expected, tuple) else str(expected))
        assert table_decision(table, header) == expected
        if expected == "append":
            offset = sum(appended.record_count for appended in sent)
            table.note(header, Offset(offset))
            sent.append(header)
            if header.producer_id != -1:
                model.history.append(
                    Appended(
                        header.producer_id, header.producer_epoch, header.base_sequence,
                        header.record_count, offset,
                    )
                )  # fmt: skip
        assert [row.producer_id for row in table.snapshot().producers] == model.known()


@given(STEPS, FIRST_SEQUENCES, st.integers(0, 80))
def test_restored_snapshot_behaves_like_the_original_table(
    steps: list[Step], first: int, cut: int
) -> None:
    """Restore a snapshot taken at any step into a second table, and give both the later batches."""
    table = ProducerTable(max_producers=MAX_PRODUCERS, remembered=REMEMBERED)
    model = ProducerTable(max_producers=MAX_PRODUCERS, remembered=REMEMBERED)
    sent: list[BatchHeader] = []
    for number, step in enumerate(steps):
        if number == cut:
            decoded = decode_snapshot(table.encode_snapshot(Position(Offset(number), 0)))
            assert decoded is not None
            model.restore(decoded[1])
        header = next_header(step, sent, first)
        if header.producer_id != -1 and header.producer_epoch < 0:
            continue
        judged = table_decision(table, header)
        if number >= cut:
            assert table_decision(model, header) == judged
        if judged == "append":
            table.note(header, Offset(number))
            sent.append(header)
            if number >= cut:
                model.note(header, Offset(number))
    if cut < len(steps):
        assert model.snapshot() == table.snapshot()


@given(st.lists(st.tuples(st.integers(0, 4), st.booleans()), max_size=30), st.data())
def test_the_table_below_an_offset_and_the_later_batches_give_the_table(sends, data):
    """This includes producers that begin new epochs, and those that are evicted and return."""
    epochs = [0] * 5
    headers = []
    for offset, (producer, is_new_epoch) in enumerate(sends):
        epochs[producer] += is_new_epoch and offset % 3 == 0
        sender = {"producer_id": producer, "producer_epoch": epochs[producer]}
        batch = encode_batch([b""], timestamps=0, base_sequence=offset, **sender)
        headers.append(read_header(batch))

    def replayed(snapshot, begin, end):
        table = ProducerTable(MAX_PRODUCERS, remembered=3)
        table.restore(snapshot)
        for offset in range(begin, end):
            table.note(headers[offset], offset)
        return table.snapshot()

    base = data.draw(st.integers(0, len(sends)))
    whole = replayed(TableSnapshot(), 0, len(sends))
    assert replayed(whole.below(base), base, len(sends)) == whole
