"""Stores several packs at once, so that a round does not wait for each request to the store."""

import threading
from collections.abc import Sequence

from ringlog.copying.archive import Archive, StoreFailed
from ringlog.copying.formats import Span
from ringlog.copying.packs import Extent, encode_pack
from ringlog.storage.types import Buffer

MAX_PACKS = 32
MAX_BYTES = 40 << 20


class PackQueue:
    """The uploads of one round. Packs get tickets in the order in which they are added."""

    def __init__(self, archive: Archive) -> None:
        self.ticket = 0
        """The ticket of the latest pack."""
        self.error: StoreFailed | None = None
        self._archive = archive
        self._changed = threading.Condition()
        self._running: dict[int, int] = {}
        """The size of each pack in flight, by ticket."""
        self._failed: list[int] = []

    def add(self, topic_uuid: bytes, span: Span, parts: Sequence[tuple[Extent, Buffer]]) -> Span:
        """Start to store a span's next pack, and return the longer span. Waits for room.

        Raises:
            StoreFailed: An earlier pack has failed.
        """
        size_bytes = sum(extent.size_bytes for extent, _ in parts)
        with self._changed:
            self._changed.wait_for(lambda: self._has_room(size_bytes))
            if self.error is not None:
                raise self.error
            self.ticket += 1
            self._running[self.ticket] = size_bytes
        key = self._archive.pack_key(topic_uuid, span, span.packs)
        data = encode_pack(key, parts)
        # An executor's threads would keep the process from exiting while a store hangs.
        threading.Thread(
            target=self._store, args=(self.ticket, key, data), name="ringlog-upload", daemon=True
        ).start()
        return Span(
            name=span.name,
            began_ms=span.began_ms,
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

    def _store(self, ticket: int, key: str, data: bytes) -> None:
        error: StoreFailed | None = StoreFailed(f"the upload of {key} ended unexpectedly")
        try:
            self._archive.create(key, data)
            error = None
        except StoreFailed as failure:
            error = failure
        finally:
            with self._changed:
                if error is not None:
                    self._failed.append(ticket)
                    self.error = self.error or error
                del self._running[ticket]
                self._changed.notify_all()
