"""What the registry records about a tiered topic's history in the object store.

A broker that knows nothing of a history takes its local start for the first offset, and sends
readers past the older records. So no local segment is deleted until the topic's brokers all know:

| Stage     | First offset    | Local retention | Next stage                                       |
|-----------|-----------------|-----------------|--------------------------------------------------|
| enabled   | the local start | waits           | `published`, with the first catalogue            |
| published | `first`         | waits           | `active`, once all replicas have seen that       |
| active    | `first`         | after a check   | `published`, if a loss shortens the history      |
| retired   | the local start | ordinary        | no record, once the store has a note of the end  |

A topic that is tiered from its creation starts as `active`. The field names are a stored format.
"""

from collections.abc import Mapping
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from ringlog.registry.errors import BadTiering

ENABLE: Final = "remote.storage.enable"
DELETE_ON_DISABLE: Final = "remote.log.delete.on.disable"
IMPORTED_LOCAL_BYTES: Final = 32 << 20


class HistoryRow(msgspec.Struct, frozen=True, array_like=True):
    """One partition's part of a history."""

    first: int = 0
    """Retention or a request has deleted the records below this offset."""
    end: int = 0
    """The offset after the last one in the catalogue."""
    size_bytes: int = 0
    """What the listed packs hold of it, including deleted records that are still in them."""
    last_ms: int = -1
    """The highest timestamp in the catalogue."""
    erased: int = 0
    """A request has deleted the records below this offset, so packs are rewritten without them.

    It is raised above `end` only after the log has deleted them too.
    """
    deleted_ms: int = -1
    """The newest timestamp below `first`, or -1 if it is not known."""


class HistoryRecord(msgspec.Struct, frozen=True):
    """Where a topic's history is, and which offsets it has."""

    id: int
    """Chosen each time that tiering is turned on. It is part of the objects' keys."""
    stage: Literal["enabled", "published", "active", "retired"]
    catalogue: int = 0
    """The number of the last catalogue that is known to be in the store."""
    rows: tuple[HistoryRow, ...] = ()
    checksum: str = ""
    """That catalogue's. A stored record may lack this and the fields below."""
    writer: str = ""
    generation: str = ""

    def row(self, partition: int) -> HistoryRow:
        """Return a partition's row. One that has just been added has the defaults."""
        return self.rows[partition] if partition < len(self.rows) else HistoryRow()


def is_tiered(config: Mapping[str, str | None]) -> bool:
    """Return True if these topic settings turn tiered storage on."""
    return config.get(ENABLE) == "true"


def local_limit(settings: Mapping[str, str], unit: Literal["ms", "bytes"]) -> int:
    """Return the retention on disk, or -1, from a topic's effective settings."""
    limits = [int(settings[f"retention.{unit}"])]
    if is_tiered(settings):
        limits.append(int(settings.get(f"local.retention.{unit}", -1)))
        # Every imported segment is young, so an age alone would keep a whole history on disk.
        has_only_age = limits[1] < 0 <= int(settings.get("local.retention.ms", -1))
        if has_only_age and settings.get("import.source"):
            limits.append(IMPORTED_LOCAL_BYTES)
    return min((one for one in limits if one >= 0), default=-1)


def check_tiering(config: Mapping[str, str], *, was_tiered: bool = False) -> None:
    """Raise BadTiering if a topic cannot have these settings."""
    if not is_tiered(config):
        if was_tiered and config.get(DELETE_ON_DISABLE) != "true":
            raise BadTiering(
                f"turning {ENABLE} off deletes the records that are only in the object store",
                hint=f"to confirm that, also set {DELETE_ON_DISABLE}=true",
            )
        return
    if "compact" in config.get("cleanup.policy", ""):
        why = "be compacted, because records in the object store are never compacted"
    elif config.get("storage") == "memory":
        why = "have storage=memory, because such records are not uploaded"
    elif config.get("flush.policy", "majority") != "majority":
        why = "have a weaker flush.policy, because a power loss would reuse uploaded offsets"
    elif any(name.startswith("ringlog.mirror.") for name in config):
        why = "be mirrored, because a failback could not take records out of its history"
    elif config.get("remote.log.copy.disable") == "true":
        why = "have remote.log.copy.disable=true, because its history is also its backup"
    else:
        return
    raise BadTiering(f"a topic with {ENABLE}=true cannot {why}", hint="choose one of the two")


def after_alteration(
    record: HistoryRecord | None, config: Mapping[str, str], new_id: int
) -> HistoryRecord | None:
    """Return the record of a topic that gets these settings. Raises BadTiering."""
    check_tiering(config, was_tiered=record is not None and record.stage != "retired")
    if not is_tiered(config):
        return None if record is None else HistoryRecord(record.id, "retired")
    if record is not None and record.stage == "retired":
        raise BadTiering(
            "the topic's previous history is not yet marked for deletion in the object store",
            hint="run ringlog backup now, and try again",
        )
    return record or HistoryRecord(new_id, "enabled")


def after_deletion(
    record: HistoryRecord, partition: int, before: int, *, is_pending: bool
) -> HistoryRecord:
    """Return the record without the offsets below `before`. If `is_pending`, the log has some."""
    rows = [record.row(number) for number in range(max(len(record.rows), partition + 1))]
    row = rows[partition]
    erased = min(before, row.end) if is_pending else before
    rows[partition] = replace(
        row,
        first=max(row.first, before),
        erased=max(row.erased, erased),
        deleted_ms=row.deleted_ms if before <= row.first else -1,
    )
    return replace(record, rows=tuple(rows))


def after_publication(record: HistoryRecord, stored: HistoryRecord, *, seen: int) -> HistoryRecord:
    """Return the record with a stored catalogue. All replicas have seen catalogue `seen`."""
    if record.stage == "retired" or stored.catalogue < record.catalogue:
        return record
    is_active = record.stage == "active" or (record.stage, record.catalogue) == ("published", seen)
    merged = []
    for number, new in enumerate(stored.rows):
        old = record.row(number)
        first, erased = max(old.first, new.first), old.erased
        if new.end < old.end:
            # An operator has given up records whose offsets are in use again. Old deletions do not
            # apply to the new records, and no leader may still serve the old ones in their place.
            first, erased = min(first, new.end), min(erased, new.end)
            is_active = False
        deleted_ms = old.deleted_ms
        if new.first > old.first:
            deleted_ms = -1 if new.deleted_ms < 0 else max(deleted_ms, new.deleted_ms)
        merged.append(replace(new, first=first, erased=erased, deleted_ms=deleted_ms))
    merged += record.rows[len(stored.rows) :]
    stage: Literal["active", "published"] = "active" if is_active else "published"
    return replace(stored, stage=stage, rows=tuple(merged))
