"""Finds the export's commit that a table's rows go back to. This module does no I/O.

RESTORE and FSCK remove rows, but leave the transactions that hold the export's offsets. DELETE does
that too, and on purpose. Only the log tells them apart.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

Actions = list[dict[str, Any]]

COMMIT = "ringlog:commit"
"""A transaction with a new random number in each commit of an export."""


class Origin(NamedTuple):
    """What has happened to a table since an export last committed to it."""

    version: int | None
    """The last commit of an export that was not undone, or None if the log has none."""
    restored_at: int | None = None
    repaired_at: int | None = None
    deleted_at: int | None = None
    """The first DELETE since then that the log still has."""


def origin_of(newest: int, read: Callable[[int], Actions | None]) -> Origin:
    """Walk back through the log. `read` returns None for a commit that has expired."""
    found = Origin(None)
    # The files in which the version at hand differs from the one that a RESTORE went back to. A
    # RESTORE may name that version by its time alone, but it is the one with the same files.
    differing: set[tuple[str, str]] = set()
    for version in reversed(range(newest + 1)):
        if (actions := read(version)) is None:
            break
        operations = [one["commitInfo"].get("operation") for one in actions if "commitInfo" in one]
        if differing:
            differing ^= _changed_files(actions)
        elif "RESTORE" in operations:
            differing = _changed_files(actions)
            found = found._replace(restored_at=found.restored_at or version)
        elif "FSCK" in operations and _changed_files(actions):
            found = found._replace(repaired_at=version)
        elif "DELETE" in operations and _changed_files(actions):
            found = found._replace(deleted_at=version)
        elif any(one["txn"]["appId"] == COMMIT for one in actions if "txn" in one):
            return found._replace(version=version)
    return found


def position_in(actions: Actions) -> dict[str, int]:
    """Return the whole position in an export's commit.

    It is empty for a commit in the first format, which has only the changed offsets, and no time.
    """
    transactions = [one["txn"] for one in actions if "txn" in one]
    return {one["appId"]: one["version"] for one in transactions if one.get("lastUpdated")}


def _changed_files(actions: Actions) -> set[tuple[str, str]]:
    files = [one[kind] for one in actions for kind in ("add", "remove") if kind in one]
    return {
        (one["path"], (one.get("deletionVector") or {}).get("pathOrInlineDv", "")) for one in files
    }
