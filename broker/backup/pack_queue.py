"""Stores several packs at once, so that a round does not wait for each request to the store."""

from collections.abc import Callable, Sequence
from functools import partial

from msgspec.structs import replace

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.formats import Share, Span
from ringlog.archive.packs import Extent, encode_pack
from ringlog.broker.backup.threads import Threads
from ringlog.storage.errors import DamagedState
from ringlog.storage.records.ranges import oldest_of_all
from ringlog.storage.types import Buffer

MAX_PACKS = 32
MAX_BYTES = 40 << 20


class PackQueue:
    """The uploads of one round. Packs get tickets in the order in which they are added."""

    def __init__(
        self, archive: Archive, threads: Threads, check_mounted: Callable[[], None]
    ) -> None:
        self.ticket = 0
        """The ticket of the latest pack."""
        self.error: StoreFailed | None = None
        self._archive = archive
        self._threads = threads
        self._check_mounted = check_mounted
        self._changed = threads.condition()
        self._running: dict[int, int] = {}
        """The size of each pack in flight, by ticket."""
        self._failed: list[int] = []

    def add(
        self,
        topic_uuid: bytes,
        span: Span,
        parts: Sequence[tuple[Extent, Buffer]],
        *,
        reads_back: bool = False,
    ) -> Span:
        """Start to store a span's next pack, and return the longer span. Waits for room.

        With `reads_back`, it counts as stored only once the store has returned the same bytes.

        Raises:
            StoreFailed: An earlier pack has failed.
        """
        if span.history:
            parts = _for_history(parts)
            span = replace(span, shares=_shares_after(span, [extent for extent, _ in parts]))
        size_bytes = sum(extent.size_bytes for extent, _ in parts)
        with self._changed:
            self._changed.wait_for(lambda: self._has_room(size_bytes))
            if self.error is not None:
                raise self.error
            self.ticket += 1
            self._running[self.ticket] = size_bytes
        key = self._archive.pack_key(topic_uuid, span, span.packs)
        data = encode_pack(key, parts)
        work = partial(self._store, self.ticket, key, data, reads_back=reads_back)
        self._threads.start("ringlog-upload", work)
        return replace(
            span,
            packs=span.packs + 1,
            size_bytes=span.size_bytes + len(data),
            ends=span.ends | {extent.partition: extent.end for extent, _ in parts},
        )

    def finish(self) -> int:
        """Wait for the uploads, and return the ticket up to which all packs are stored."""
        with self._changed:
            self._changed.wait_for(lambda: not self._running)
        return min(self._failed) - 1 if self._failed else self.ticket

    def _has_room(self, size_bytes: int) -> bool:
        fits = sum(self._running.values()) + size_bytes <= MAX_BYTES
        return not self._running or (fits and len(self._running) < MAX_PACKS)

    def _store(self, ticket: int, key: str, data: bytes, *, reads_back: bool) -> None:
        error: StoreFailed | None = StoreFailed(f"the upload of {key} ended unexpectedly")
        try:
            self._archive.create(key, data)
            if reads_back:
                self._check_mounted()
                if bytes(self._archive.read(key)) != data:
                    raise StoreFailed(f"the object store has changed {key}")
            error = None
        except DamagedState as failure:
            error = StoreFailed(f"the object store has not kept {failure}")
        except StoreFailed as failure:
            error = failure
        finally:
            with self._changed:
                if error is not None:
                    self._failed.append(ticket)
                    self.error = self.error or error
                del self._running[ticket]
                self._changed.notify_all()


def _for_history(parts: Sequence[tuple[Extent, Buffer]]) -> list[tuple[Extent, Buffer]]:
    """Put each partition's extents together, for one ranged read, and find their oldest records."""
    ordered = sorted(parts, key=lambda part: part[0].partition)
    return [(replace(extent, first_ms=oldest_of_all(data)), data) for extent, data in ordered]


def _shares_after(span: Span, extents: Sequence[Extent]) -> dict[int, Share]:
    shares = dict(span.shares)
    for one in extents:
        share = Share(one.begin, one.size_bytes, one.first_ms, one.last_ms)
        before = shares.get(one.partition)
        shares[one.partition] = share if before is None else before.followed_by(share)
    return shares
