"""What a cluster remembers about its own backup, so that it can recognise the store.

It is stored apart from the topics.
"""

from typing import Final

import msgspec

RECORD_FORMAT: Final = 1


class Damage(msgspec.Struct, frozen=True):
    """An object of the backup that is missing or corrupt."""

    key: str
    cause: str
    needed_ms: int
    """When it was found, or when the newest checkpoint last needed it if that was later."""


class BackupRecord(msgspec.Struct, frozen=True):
    """The stored record. A cluster that has never stored one has the defaults."""

    format: int = RECORD_FORMAT
    checkpoint: int = 0
    """The number of the last checkpoint that is known to be in the store."""
    writers: tuple[str, ...] = ()
    """The ids of the latest controllers. Each is stored before its first checkpoint is written."""
    expiry_error: str = ""
    """Why the last attempt to delete expired objects failed."""
    complete_ms: int = 0
    """The time of the last complete checkpoint. A stored record may lack this and the rest."""
    is_off: bool = False
    """Whether someone has said that the checkpoints have stopped on purpose."""
    damage: tuple[Damage, ...] = ()
    checked_key: str = ""
    """The last object that the running pass has read back."""
    checked_ms: int = 0
    """When the last pass ended."""
    own_writers: tuple[str, ...] = ()
    """Like `writers`, but a reset neither empties it nor adds another cluster's."""
    places: dict[str, str] = {}
    """Where the controllers' data directories were, by their UUIDs."""
    may_be_clone: bool = False
    """Whether one of those has been copied since, and nobody has claimed the store."""
    anchor: tuple[int, int] = (0, 0)
    """The number and time of the last checkpoint whose copies were all read back."""
