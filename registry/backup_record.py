"""What a cluster remembers about its own backup, so that it can recognise the store.

It is stored apart from the topics, where earlier releases ignore it, and so needs no feature level.
"""

from typing import Final

import msgspec

RECORD_FORMAT: Final = 1


class BackupRecord(msgspec.Struct, frozen=True):
    """The stored record. A cluster that has never stored one has the defaults."""

    format: int = RECORD_FORMAT
    checkpoint: int = 0
    """The number of the last checkpoint that is known to be in the store."""
    writers: tuple[str, ...] = ()
    """The ids of the latest controllers. Each is stored before its first checkpoint is written."""
    expiry_error: str = ""
    """Why the last attempt to delete expired objects failed."""
