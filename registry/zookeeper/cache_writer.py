"""Saves `cluster.json` on a thread of its own, so that a hung disk cannot hold the registry thread.

kazoo keeps the session alive whatever that thread does. If it waited for the disk, a controller
could neither work nor resign, and would tell clients an ever older state.
"""

import threading
from collections.abc import Callable

from ringlog.registry.zookeeper.local_cache import CachedRegistry, RegistryCache
from ringlog.storage.errors import DiskFull

FULL_RETRY_S = 1.0


class CacheWriter:
    """Writes the newest state that it was given. Only the registry thread may call `save`."""

    def __init__(
        self, cache: RegistryCache, stored: CachedRegistry, on_written: Callable[[], None]
    ) -> None:
        self.stored = stored
        """The newest state that is durable."""
        self.is_passive = False
        self.failure: Exception | None = None
        """The error, other than a full disk, that has ended the writing."""
        self._cache = cache
        self._on_written = on_written
        self._changed = threading.Condition()
        self._wanted: CachedRegistry | None = None
        self._full: DiskFull | None = None
        """Set if the last attempt to write `_wanted` found the disk full."""
        self._is_closing = False
        self._thread = threading.Thread(target=self._run, name="ringlog-cache", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def close(self) -> None:
        """Stop the thread, after the write that it has begun."""
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
        self._thread.join()

    def set_passive(self, *, is_passive: bool) -> None:
        """Choose whether `save` returns without waiting, which also ends a current wait."""
        with self._changed:
            self.is_passive = is_passive
            self._changed.notify_all()

    def save(self, cached: CachedRegistry) -> None:
        """Save a state, and wait for that unless passive. Raises like `RegistryCache.save`."""
        with self._changed:
            self._wanted = cached
            self._full = None
            self._changed.notify_all()
        self._await_outcome()

    def _await_outcome(self) -> None:
        with self._changed:
            self._changed.wait_for(
                lambda: self._wanted is None or self.is_passive or self._full or self.failure
            )
            if self.failure is not None:
                raise self.failure
            if self._full is not None and not self.is_passive:
                self._wanted = None  # the caller does not adopt this state, and will try again
                raise self._full

    def _run(self) -> None:
        while self.failure is None and (cached := self._next()) is not None:
            full = None
            try:
                self._cache.save(cached)
                self.stored = cached
            except DiskFull as error:
                full = error
            except Exception as error:  # noqa: BLE001  the registry thread stops the broker
                self.failure = error
            with self._changed:
                if self._wanted is cached:
                    self._full = full
                    self._wanted = cached if full else None
                self._changed.notify_all()
            self._on_written()

    def _next(self) -> CachedRegistry | None:
        with self._changed:
            self._changed.wait_for(lambda: self._full is None or self._is_closing, FULL_RETRY_S)
            self._changed.wait_for(lambda: self._wanted is not None or self._is_closing)
            return None if self._is_closing else self._wanted
