"""Decides whether a store holds this cluster's own backup, as the cluster last left it.

A controller adds its writer id to the cluster's record before it writes anything, and records each
checkpoint after it has written it. The store can therefore be one checkpoint ahead of the record,
but never behind it, and its newest checkpoint is from a known writer.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from ringlog.client.errors import RinglogError
from ringlog.copying.formats import Checkpoint
from ringlog.registry.backup_record import BackupRecord

EARLIER_WRITERS = 8
"""A deposed controller may still finish a checkpoint, so its id is remembered for a while."""
OWN_WRITERS = 64


class WrongStore(RinglogError):
    """The store does not continue this cluster's backup, so nothing is written or deleted."""


def check_store(record: BackupRecord, numbers: Sequence[int], newest: Checkpoint) -> None:
    """Raise WrongStore unless the checkpoints continue `record`. `newest` is the last intact."""
    if record.checkpoint and not numbers:
        why = f"the store is empty, but this cluster wrote checkpoint {record.checkpoint} to it"
    elif record.checkpoint > max(numbers, default=0):
        why = f"the store ends at checkpoint {max(numbers)}, but this cluster wrote "
        why += f"checkpoint {record.checkpoint}"
    elif not newest.writer or newest.number < record.checkpoint:
        return  # a controller of release 0.3.0, which keeps no record, wrote it; or it is corrupt
    elif newest.writer not in record.writers or newest.number > record.checkpoint + 1:
        why = f"this cluster does not remember writing checkpoint {newest.number}, so a copy of "
        why += "it uses the same store, or its own metadata has been restored"
    elif record.checkpoint and record.checkpoint not in numbers:
        why = f"the store lacks checkpoint {record.checkpoint}, which this cluster wrote"
    else:
        return
    raise WrongStore(
        f"the backup has stopped: {why}",
        hint="mount the right store or correct object_store, and give a copy of a cluster a store "
        "of its own; to start anew in this store, run ringlog backup reset",
    )


def with_writer(record: BackupRecord, number: int, newest: Checkpoint, writer: str) -> BackupRecord:
    """Return the record with which `writer` continues a store that ends at checkpoint `number`."""
    writers = dict.fromkeys([*record.writers[-EARLIER_WRITERS:], newest.writer, writer])
    own = tuple(dict.fromkeys([*record.own_writers[-OWN_WRITERS:], writer]))
    return replace(record, checkpoint=number, writers=tuple(filter(None, writers)), own_writers=own)
