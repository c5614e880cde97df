"""Decides whether a store holds this cluster's own backup, as the cluster last left it.

A controller adds its writer id to the cluster's record before it writes anything, and records each
checkpoint after it has written it. The store can therefore be one checkpoint ahead of the record,
but never behind it, and its newest checkpoint is from a known writer.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import takewhile

from msgspec.structs import replace

from ringlog.archive.archive import Archive
from ringlog.archive.formats import Checkpoint
from ringlog.client.errors import RinglogError
from ringlog.registry.backup_record import BackupRecord
from ringlog.storage.errors import DamagedState

EARLIER_WRITERS = 8
"""A deposed controller may still finish a checkpoint, so its id is remembered for a while."""
OWN_WRITERS = 64


class WrongStore(RinglogError):
    """The store does not continue this cluster's backup, so the backup stops."""

    foreign: tuple[tuple[int, int], ...] = ()
    """As in `BackupStatus`."""


def check_store(record: BackupRecord, numbers: Sequence[int], newest: Checkpoint) -> None:
    """Raise WrongStore unless the checkpoints continue `record`. `newest` is the last intact."""
    if record.checkpoint and not numbers:
        why = f"the store is empty, but this cluster wrote checkpoint {record.checkpoint} to it"
    elif record.checkpoint > max(numbers, default=0):
        why = f"the store ends at checkpoint {max(numbers)}, but this cluster wrote "
        why += f"checkpoint {record.checkpoint}"
    elif not newest.writer or newest.number < record.checkpoint:
        return  # a checkpoint without a writer is in no record; or it is corrupt
    elif newest.writer not in record.writers or newest.number > record.checkpoint + 1:
        why = f"this cluster does not remember writing checkpoint {newest.number}, so a copy of "
        why += "it uses the same store, or its own metadata has been restored"
    elif record.checkpoint and record.checkpoint not in numbers:
        why = f"the store lacks checkpoint {record.checkpoint}, which this cluster wrote"
    else:
        return
    raise _stopped(why)


def find_anchor(record: BackupRecord, archive: Archive, newest: Checkpoint) -> Checkpoint:
    """Return the checkpoint whose presence proves that the store is mounted, or raise WrongStore.

    The mount point of a share keeps what failed rounds wrote while it was unmounted. That may be
    another attempt at a number, or one of the two copies of the store's `newest` checkpoint. It
    never has a checkpoint whose copies were both read back from the store.
    """
    number, time_ms = record.anchor
    if not number or not newest.writer:
        return newest  # after a reset, or with a record that has no anchor
    try:
        anchor = newest if newest.number == number else archive.checkpoint(number)
        if anchor.time_ms == time_ms:
            return anchor
    except DamagedState:
        if archive.has_checkpoint(number):
            return newest  # both copies are corrupt, which must not stop the backup
    raise _stopped(f"the store lacks checkpoint {number}, which this cluster wrote")


def _stopped(why: str) -> WrongStore:
    return WrongStore(
        f"the backup has stopped: {why}",
        hint="if this is a clone of a cluster, give it a store of its own; otherwise mount the "
        "right store or correct object_store; to start anew in this one, run ringlog backup reset",
    )


def check_writers(record: BackupRecord, latest: Iterable[Checkpoint]) -> None:
    """Raise WrongStore if another cluster has written the `latest` checkpoints, newest first."""
    foreign = list(takewhile(partial(is_foreign, record), latest))
    if foreign:
        error = WrongStore(
            f"the backup has stopped: this cluster does not remember writing checkpoint "
            f"{foreign[0].number}, so a copy of it uses the same store, or it is itself a copy or "
            "has been put back",
            hint="give the copy a store of its own with object_store; only if no other cluster "
            "needs this store, run ringlog backup reset",
        )
        error.foreign = tuple((one.number, one.time_ms) for one in foreign)
        raise error


def is_foreign(record: BackupRecord, checkpoint: Checkpoint) -> bool:
    """Return True if the cluster has neither written a checkpoint nor continued it."""
    if checkpoint.writer in record.writers:
        # The clone of a running cluster knows the writer that goes on in the original.
        return checkpoint.number > record.checkpoint + 1
    return checkpoint.writer not in {"", *record.own_writers}


def with_writer(record: BackupRecord, number: int, newest: Checkpoint, writer: str) -> BackupRecord:
    """Return the record with which `writer` continues a store that ends at checkpoint `number`."""
    writers = dict.fromkeys([*record.writers[-EARLIER_WRITERS:], newest.writer, writer])
    own = tuple(dict.fromkeys([*record.own_writers[-OWN_WRITERS:], writer]))
    return replace(record, checkpoint=number, writers=tuple(filter(None, writers)), own_writers=own)
