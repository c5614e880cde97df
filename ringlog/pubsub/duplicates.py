"""The q2 duplicate filter: the ids of acknowledged messages, in a SQLite file."""

import sqlite3
import time
from pathlib import Path

from ringlog.client.runtime.signal_safe import RLock

RETENTION_S = 7 * 24 * 3600

_SETUP = """
PRAGMA synchronous = EXTRA;
PRAGMA journal_mode = TRUNCATE;
CREATE TABLE IF NOT EXISTS acked (
    topic TEXT, subscription TEXT, id TEXT, acked_at REAL, PRIMARY KEY (topic, subscription, id)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS acked_by_time ON acked (acked_at);
"""
# Each ack removes only the oldest ids, so a moment with a wrong date costs few.
_EXPIRE = """
DELETE FROM acked WHERE acked_at <= min(
    ?, (SELECT max(acked_at) FROM (SELECT acked_at FROM acked ORDER BY acked_at LIMIT 2))
)
"""


class DuplicateFilter:
    """Thread-safe, and several processes may share the file. It is created on first use."""

    def __init__(self, directory: str, backend: str) -> None:
        self._path = Path(directory).absolute() / f"{backend}-acked-v1.sqlite"
        self._lock = RLock()
        self._database: sqlite3.Connection | None = None

    def open(self) -> sqlite3.Connection:
        """Open the file if it is not open yet."""
        with self._lock:
            if self._database is None:
                try:
                    self._path.parent.mkdir(parents=True, exist_ok=True)
                    database = sqlite3.connect(self._path, timeout=60, check_same_thread=False)
                    database.executescript(_SETUP)
                except (OSError, sqlite3.Error) as error:
                    raise OSError(
                        f"Cannot open the q2 duplicate filter {self._path}: {error}. "
                        "Set pubsub_state_dir to a writable directory."
                    ) from error
                self._database = database
            return self._database

    def contains(self, topic: str, subscription: str, message_id: str) -> bool:
        """Return whether the subscription has acknowledged a message with this id."""
        query = "SELECT 1 FROM acked WHERE (topic, subscription, id) = (?, ?, ?) AND acked_at > ?"
        oldest = time.time() - RETENTION_S
        with self._lock:
            rows = self.open().execute(query, (topic, subscription, message_id, oldest))
            return bool(rows.fetchall())

    def add(self, topic: str, subscription: str, message_id: str) -> None:
        """Record an id durably, and remove some expired ones."""
        now = time.time()
        with self._lock, self.open() as database:
            database.execute(_EXPIRE, (now - RETENTION_S,))
            row = (topic, subscription, message_id, now)
            database.execute("INSERT OR REPLACE INTO acked VALUES (?, ?, ?, ?)", row)

    def forget(self, topic: str, subscription: str | None = None) -> None:
        """Remove the ids of one subscription, or of all subscriptions of a topic."""
        if self._path.exists():
            query = "DELETE FROM acked WHERE topic = ? AND subscription = coalesce(?, subscription)"
            with self._lock, self.open() as database:
                database.execute(query, (topic, subscription))

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            if self._database is not None:
                self._database.close()
                self._database = None
