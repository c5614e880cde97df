"""What reading a whole partition can find wrong, as values.

Owns the words of `storage.integrity.verify`; `storage.integrity.offline_repair` and the command
line read them. Must not
know how anything is found.

Invariants:
    FI1 Only DAMAGE means that something acknowledged is lost or changed.
"""

import enum
from typing import Final

import msgspec

from ringlog.storage.segments.seal import Seal
from ringlog.storage.state.durable_marks import Mark
from ringlog.storage.state.partition_identity import PartitionIdentity
from ringlog.storage.types import LOG_BEGIN, Offset, Position

COPY_INFIX: Final = ".damaged-"
"""In the names of files that a repair has put beside those it cut."""


class Severity(enum.Enum):
    """What a finding means."""

    DAMAGE = "damage"
    """Bytes that were flushed are lost or changed."""
    UNPROVEN = "unproven"
    """Batches that are good by themselves, and nothing proves that this partition wrote them."""
    TORN_TAIL = "torn tail"
    """Bytes above the durable mark: the next start cuts them; nothing acknowledged is lost."""
    HARMLESS = "harmless"
    """A cache, a leftover or a second copy: made again, removed, or never read."""


class Finding(msgspec.Struct, frozen=True):
    """One thing that is wrong."""

    severity: Severity
    path: str
    """File, relative to the partition's directory."""
    text: str
    position: int = 0
    """Byte in the file where it begins."""
    first_offset: Offset = Offset(0)
    """First offset that it costs (inclusive)."""
    end_offset: Offset = Offset(0)
    """End of the offsets that it costs (exclusive); equal to the first one when it costs none."""


class PartitionVerdict(msgspec.Struct):
    """What reading a whole partition gave."""

    path: str
    findings: list[Finding]
    identity: PartitionIdentity | None = None
    log_start: Offset = Offset(0)
    end: Position = LOG_BEGIN
    """Where the chain of good batches and own entries that begins at the base ends."""
    mark: Mark | None = None
    batch_count: int = 0
    record_count: int = 0
    size_bytes: int = 0
    """Of all good batches."""
    unproven: list[Seal] = msgspec.field(default_factory=list)
    """What closed segments hold of which nothing proves that this partition wrote it."""
    replicas: int = 1
    """The most members that any configuration here names; 1 where none can be read."""

    @property
    def is_damaged(self) -> bool:
        """Whether flushed bytes are lost, or cannot be told from others."""
        bad = {Severity.DAMAGE, Severity.UNPROVEN}
        return any(finding.severity in bad for finding in self.findings)

    def add(
        self,
        severity: Severity,
        path: str,
        text: str,
        *,
        position: int = 0,
        first_offset: Offset = LOG_BEGIN.offset,
        end_offset: Offset = LOG_BEGIN.offset,
    ) -> None:
        """Add a finding."""
        self.findings.append(Finding(severity, path, text, position, first_offset, end_offset))
