"""Counts the deliveries of a message on disk, for brokers that do not count those that crash.

A message that is in progress or waits for a retry has a file whose size is its
number of attempts. The files are not synced, because they only have to outlive the process.
"""

import contextlib
import hashlib
import logging
import time
from pathlib import Path

from ringlog._logs import contain_errors

log = contain_errors(logging.getLogger(__name__))

_RETENTION_S = 7 * 24 * 3600
_SWEEP_INTERVAL_S = 3600


class AttemptLog:
    """The counts of one subscription. Several processes may share the directory."""

    def __init__(self, directory: str, backend: str, subscription: str) -> None:
        self._directory = Path(directory).absolute() / f"{backend}-attempts-v1"
        self._subscription = subscription
        self._sweep_at = 0.0
        self._warned = False

    def get(self, key: str) -> int:
        """Return the number of attempts that have been recorded for a message."""
        try:
            return self._path(key).stat().st_size
        except OSError:
            return 0

    def set(self, key: str | None, attempts: int) -> None:
        """Record a message's number of attempts. Zero forgets it, and a key of None is ignored."""
        if key is None:
            return
        try:
            if not attempts:
                self._path(key).unlink(missing_ok=True)
                return
            if time.time() >= self._sweep_at or not self._directory.exists():
                self._sweep()
            with self._path(key).open("ab", buffering=0) as file:
                file.truncate(attempts)
        except OSError as error:
            if not self._warned:
                self._warned = True
                log.warning(
                    "A message that crashes this process will be retried without a limit: %s. "
                    "Set pubsub_state_dir to a writable directory.",
                    error,
                )

    def _path(self, key: str) -> Path:
        return self._directory / hashlib.sha256(f"{self._subscription} {key}".encode()).hexdigest()

    def _sweep(self) -> None:
        """Remove the counts of messages that were finished on another machine."""
        self._directory.mkdir(parents=True, exist_ok=True)
        self._sweep_at = time.time() + _SWEEP_INTERVAL_S
        for path in self._directory.iterdir():
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_mtime < time.time() - _RETENTION_S:
                    path.unlink()
