"""What a ledger keeps about records that are out, or on their way to the dead letters.

Owns these values. Must not know the ledger.
"""

import msgspec


class Doomed(msgspec.Struct, frozen=True, gc=False):
    """State of a parking record."""

    attempts: int
    """Deliveries made."""
    reason: str
    member_id: str
    """Who had it last."""
    started_ms: int


class Lease(msgspec.Struct, frozen=True, gc=False):
    """Who has a record."""

    member_id: str
    attempt: int
    is_alone: bool


class CopyNumbers(msgspec.Struct, frozen=True, gc=False):
    """What makes a repeated copy the same one."""

    producer_id: int
    producer_epoch: int
    sequence: int


class Copy(msgspec.Struct, frozen=True):
    """A record that is to be copied; `numbers` None: not numbered yet."""

    offset: int
    why: Doomed
    numbers: CopyNumbers | None
