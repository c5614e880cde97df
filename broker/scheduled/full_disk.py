"""How scheduled records leave a disk that they have filled.

A record leaves its companion only through more writes: a tombstone, and for a delivery also an
outbox record and the batch in the target topic. If those were refused like any other write, the
disk would stay full for good. They may therefore use a part of `disk_reserve_bytes`, and the
companion is compacted without delay until there is space again.

Each kind of write leaves room for the next one, and all stay above the half of the reserve down to
which followers accept batches.
"""

from collections.abc import Iterable
from typing import Final

from ringlog.broker.groups.dead_letters.writer import COUNTER_BITS
from ringlog.broker.replicas.cleaner import Cleaner
from ringlog.broker.replicas.partition import Partition
from ringlog.client.protocol.scheduled import ID
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import Record, decode_records, record_size
from ringlog.storage.records.validation import CheckResult

OUTBOX_SHARE: Final = 1 / 4
"""The part of the reserve that a scheduler may use to take due records out of the companion."""
DELIVERY_SHARE: Final = 3 / 8
CANCEL_SHARE: Final = 7 / 16

INDEX_ROW_BYTES: Final = 100
"""An estimate of what the leader's index needs for a record, apart from the record itself."""


def index_bytes_of(records: Iterable[Record]) -> int:
    """Estimate the space that a companion's records take in the index. Cancels take none."""
    return sum(
        record_size(one.value, one.key, one.headers) + INDEX_ROW_BYTES
        for one in records
        if one.value is not None
    )


def reserve_share_of(partition: Partition, checked: CheckResult) -> float:
    """Return the part of the reserve that a produced batch may use. Most may use none."""
    if checked.problem is not None:
        return 0
    if partition.settings.scheduled_for:
        only_cancels = all(record.value is None for record in decode_records(checked.batch))
        return CANCEL_SHARE if only_cancels else 0
    # A client could imitate an outbox's batch, but gains only this bounded part of the reserve.
    header = read_header(checked.batch)
    if header.producer_id % (1 << COUNTER_BITS) or header.base_sequence:
        return 0
    is_delivery = all(ID in dict(record.headers) for record in decode_records(checked.batch))
    return DELIVERY_SHARE if is_delivery else 0


def compact_now(companion: Partition, cleaner: Cleaner, now_ms: int) -> None:
    """Take the next step towards a companion without delivered or cancelled records."""
    log = companion.log
    if not companion.is_ready or log.compaction.clean >= log.end.offset:
        return
    active = log.active_base
    if active <= log.compaction.clean:  # otherwise the closed segments come first
        companion.close_segment(now_ms)
    cleaner.check(companion, force=True)
