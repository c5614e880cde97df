"""Checks the results that clients received against the committed log of a partition.

This module and `clients` enforce these guarantees:

- HI1: An acked record is committed exactly once, at the offset in the ack.
- HI2: A record whose produce request definitely failed is not in the log.
- HI3: The records of one producer are in the order in which they were sent.
- HI4: Every read of an offset returns the committed value.
- HI5: An acked log start offset never decreases.
- HI6: A replica that confirms its leadership knows everything that was committed when it received
  the request.
- HI7: A replica answers each leadership confirmation exactly once, unless it dies first.
"""

from collections.abc import Iterable

from ringlog.tools.simulator.violation import Violation

Batch = tuple[int, list[bytes]]
"""The base offset and the record values of a batch."""


class ClientHistory:
    """The results that the clients of one partition have received.

    Attributes:
        acked: The offset of each acked value.
        deleted_to: The highest log start offset that was acked.
    """

    def __init__(self) -> None:
        self.acked: dict[bytes, int] = {}
        self.deleted_to = 0
        self._failed: set[bytes] = set()
        self._read: dict[int, bytes] = {}
        self._sent: dict[bytes, tuple[int, int]] = {}

    def sent(self, producer: int, index: int, value: bytes) -> None:
        """Record a sent value and its position in the producer's send order."""
        self._sent[value] = (producer, index)

    def ok(self, offset: int, values: Iterable[bytes]) -> None:
        """Record that a batch was acked with base offset `offset`."""
        for index, value in enumerate(values):
            acked_offset = self.acked.setdefault(value, offset + index)
            if acked_offset != offset + index:
                raise Violation(
                    "HI1", f"{value!r} was acked at both {acked_offset} and {offset + index}"
                )

    def failed(self, values: Iterable[bytes]) -> None:
        """Record that a batch was rejected without being appended, and will not be retried."""
        self._failed.update(values)

    def read(self, offset: int, value: bytes) -> None:
        """Record a value that was read, and compare it with earlier reads of the offset (HI4)."""
        known = self._read.setdefault(offset, value)
        if known != value:
            raise Violation("HI4", f"offset {offset} was read as {known!r} and then as {value!r}")

    def deleted(self, log_start: int) -> None:
        """Record that a request to delete records below `log_start` was acked."""
        self.deleted_to = max(self.deleted_to, log_start)

    def check(self, batches: Iterable[Batch], log_start: int) -> None:
        """Check the history against all committed batches and the leader's log start offset."""
        values_by_offset: dict[int, bytes] = {}
        last: dict[int, int] = {}
        seen: set[bytes] = set()
        for base, values in batches:
            for index, value in enumerate(values):
                values_by_offset[base + index] = value
                if value in seen:
                    raise Violation("HI1", f"{value!r} is duplicated at offset {base + index}")
                seen.add(value)
                producer, number = self._sent[value]
                if last.get(producer, -1) >= number:
                    raise Violation("HI3", f"{value!r} follows a later record of its producer")
                last[producer] = number
        self._check_offsets(values_by_offset)
        if phantoms := seen & self._failed:
            raise Violation("HI2", f"{min(phantoms)!r} was rejected but is in the log")
        if log_start < self.deleted_to:
            raise Violation(
                "HI5",
                f"the log starts at {log_start}, but a deletion up to {self.deleted_to} was acked",
            )

    def _check_offsets(self, values_by_offset: dict[int, bytes]) -> None:
        for value, offset in self.acked.items():
            if values_by_offset.get(offset) != value:
                raise Violation("HI1", f"{value!r} was acked at {offset} but is missing")
        for offset, value in self._read.items():
            if values_by_offset.get(offset) != value:
                raise Violation("HI4", f"{value!r} was read at {offset} but is missing")
