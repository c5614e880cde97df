"""Reads the objects of the newest checkpoint back, slowly, and reports those that are damaged.

A *pass* goes through them in the order of their keys. Its position is stored with each checkpoint,
so a new controller continues it. Packs that only older checkpoints list are not read: the brokers
no longer have their records.

Damage costs a new copy of a whole span, so one bad read does not count as damage. Nor does a
timeout, an overloaded server or a missing right: a new copy would not help, and each pass would
make another. The pass then stops at that object, and the cause is a problem until it can go on.
"""

import heapq
from collections.abc import Callable, Iterator

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.formats import Checkpoint
from ringlog.archive.span_tree import Inventory, listed_units
from ringlog.broker.runtime.backup_state import BackupState, unit_of
from ringlog.storage.errors import DamagedState

MIN_OBJECT_BYTES = 256 << 10
"""A smaller object counts as this large, so that the rate also limits the requests."""
ATTEMPTS = 3
RETRY_S = 10


class Checker:
    """Makes passes over one backup. Its methods block."""

    def __init__(
        self,
        archive: Archive,
        state: BackupState,
        bytes_per_second: int,
        *,
        pause: Callable[[float], None],
        now_ms: Callable[[], int],
        history_pass_ms: int = 0,
    ) -> None:
        """`pause` waits for some seconds, and may raise to end the work."""
        self._archive = archive
        self._state = state
        self._bytes_per_second = bytes_per_second
        self._pause = pause
        self._now_ms = now_ms
        self._history_pass_ms = history_pass_ms
        """If not 0, the longest pass when the store has the only copy of some records."""

    def run_pass(self, newest: Callable[[], Checkpoint]) -> None:
        """Continue the pass to its end. Raises StoreFailed if the store prevents that."""
        state, checkpoint = self._state, newest()
        if not checkpoint.number:
            raise StoreFailed("the backup has stopped")
        listed = Inventory(self._archive)
        listed.add(checkpoint.spans())
        rate = self._bytes_per_second
        if self._history_pass_ms and any(span.history for _, span in checkpoint.spans()):
            sizes = (
                max(listed.sizes[one], n * MIN_OBJECT_BYTES) for one, n in listed.packs.items()
            )
            rate = max(rate, sum(sizes) * 1000 // self._history_pass_ms)
        own = [(self._archive.checkpoint_key(checkpoint.number), 0)]
        if checkpoint.has_spare:
            own.append((self._archive.spare_key(checkpoint.number), 0))
        for key, size_bytes in heapq.merge(own, _objects(listed)):
            if key <= state.checked_key or not state.is_listed(key):
                continue
            cause = self._fault_of(key, newest)
            # A pack may have been dropped, and have expired, while it was being read.
            if cause and self._is_needed(key, newest()):
                state.add_damage(key, cause, self._now_ms())
            state.checked_key = key
            state.check_error = ""
            self._pause(max(size_bytes, MIN_OBJECT_BYTES) / rate)
        state.checked_key = state.check_error = ""
        state.checked_ms = self._now_ms()

    def _is_needed(self, key: str, newest: Checkpoint) -> bool:
        if not self._state.is_listed(key):
            return False
        return unit_of(key) in self._state.units or bool(listed_units(self._archive, newest, [key]))

    def _fault_of(self, key: str, newest: Callable[[], Checkpoint]) -> str:
        """Return what is wrong with an object while the rest of the store works, or ""."""
        failures = 0
        is_suspect = False
        while True:
            try:
                self._archive.check(key)
            except DamagedState as error:
                self._archive.check_mounted(newest())
                if is_suspect:
                    return str(error).removeprefix(f"{key}: ")
                is_suspect = True
            except StoreFailed as error:
                self._archive.check_mounted(newest())
                failures += 1
                if failures < ATTEMPTS:
                    self._pause(failures * RETRY_S)
                else:
                    self._pause(0)  # raises on a former controller, which must report nothing
                    text = f"the backup cannot be read back: {error.cause}; {error.hint}"
                    self._state.check_error = text
                    raise
            else:
                return ""


def _objects(listed: Inventory) -> Iterator[tuple[str, int]]:
    """Yield each key in order, with an estimate of the object's size."""
    for prefix, count in sorted(listed.packs.items()):
        for key in sorted(f"{prefix}-{index:03}" for index in range(count)):
            yield key, listed.sizes[prefix] // count
