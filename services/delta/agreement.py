"""Checks that a table's offsets still agree with its rows after another writer's commit."""

from collections.abc import Callable, Mapping

from ringlog.client.errors import some_of
from ringlog.client.topic_info import TopicInfo
from ringlog.services.delta.history import COMMIT
from ringlog.services.delta.positions import Stops, Stored, offset_names, position_of
from ringlog.services.delta.table import Table


def agreed_position(
    table: Table,
    topic: TopicInfo,
    logs: Mapping[int, range],
    stops: Stops,
    has_records: Callable[[int, range], bool],
) -> Stored:
    """Return the position to go on from. Raises ExportStopped for a cause that is not accepted."""
    origin = table.origin
    if origin.repaired_at is not None:
        stops.check(f"a repair dropped missing files in version {origin.repaired_at}", "missing")
    has_offsets = table.stored(COMMIT) is not None
    if has_offsets and origin.version is not None and origin.restored_at is None:
        return table.stored
    earlier = None if origin.version is None else table.stored_at(origin.version)
    if earlier is not None:
        # A checkpoint drops transactions that are older than their retention, if there is one.
        if earlier(COMMIT) == table.stored(COMMIT) or origin.restored_at is None:
            return earlier
        names = offset_names(topic, logs, table.stored).values()
        if names and all(earlier(name) == table.stored(name) for name in names):
            return table.stored
        text = f"the RESTORE in version {origin.restored_at} of the table undid an export"
        causes = ("rewound", "missing") if has_offsets else ("rewound",)
        return earlier if stops.check(text, *causes) == "rewound" else table.stored
    if has_offsets:
        return _compared_with_rows(table, topic, logs, stops, has_records)
    if ends := table.row_ends():
        stops.check("the table has rows, but has lost the export's offsets", "rewound")
        return position_of(topic, {one: ends.get(one, logs[one].start) for one in logs}).get
    return lambda _name: None


def _compared_with_rows(
    table: Table,
    topic: TopicInfo,
    logs: Mapping[int, range],
    stops: Stops,
    has_records: Callable[[int, range], bool],
) -> Stored:
    """Without the export's last commit in the log, only the rows can show that it was undone."""
    origin = table.origin
    names = offset_names(topic, logs, table.stored)

    def first_missing(ends: Mapping[int, int]) -> dict[int, int]:
        offsets = {}
        for number, name in names.items():
            log = logs[number]
            end, exported = ends.get(number, 0), table.stored(name) or 0
            absent = range(max(end, log.start), min(exported, log.stop))
            # A RESTORE may also have removed rows whose records the topic no longer has.
            is_lost = origin.restored_at is not None and end < min(exported, log.start)
            if is_lost or (absent and has_records(number, absent)):
                offsets[number] = end if is_lost else absent.start
        return offsets

    missing = first_missing(table.row_ends())
    if not missing:
        return table.stored
    partitions = [f"{topic.name}-{number}" for number in missing]
    text = f"the table lacks the last exported rows of {some_of(partitions)}"
    if origin.deleted_at and origin.restored_at is None and "rewound" not in stops.accepted:
        # A DELETE explains only rows that were there before it. An expired RESTORE may precede it.
        before = table.row_ends_at(origin.deleted_at - 1)
        if before is not None and not first_missing(before):
            stops.warn(
                f"{text}, after the DELETE in version {origin.deleted_at}; they stay deleted"
            )
            return table.stored
    if stops.check(f"{text}, after a RESTORE or DELETE", "rewound", "missing") == "rewound":
        rewound = {names[number]: offset for number, offset in missing.items()}
        return lambda name: rewound.get(name, table.stored(name))
    return table.stored
