"""A channel's membership in the `shared` group of one durable queue."""

import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial

from ringlog.celery.hub import POLL_S, Hub, log
from ringlog.client import ClientClosed, Consumer, Record, RinglogError

DAY_MS = 86_400_000
EXTEND_INTERVAL_S = 3_600
MAX_ATTEMPTS = 20
LINGER_MS = 20
TRIM_INTERVAL_S = 30


class Feed:
    """Leases records on a thread of its own, as far as the channel's prefetch count allows.

    A record is held for as long as this process lives, however long its task takes.
    """

    def __init__(
        self, hub: Hub, topic: str, wanted: Callable[[], int], on_records: Callable[[], None]
    ) -> None:
        self.consumer = Consumer(
            topic,
            **hub.connection,
            group_id=topic,
            group_mode="shared",
            auto_offset_reset="earliest",
            max_attempts=MAX_ATTEMPTS,
            ack_timeout_ms=DAY_MS,
            max_processing_ms=DAY_MS,
            lease_linger_ms=LINGER_MS,
        )
        self.records: deque[Record] = deque()
        """Leased, but not yet handed to the application."""
        self.held: dict[str, Record] = {}
        """Handed to the application, by delivery tag."""
        self.may_poll = threading.Event()
        """Set whenever `wanted` may have grown."""
        self._wanted, self._on_records = wanted, on_records
        self._is_active = False
        self._closed = threading.Event()
        self._trim = partial(hub.trim, topic)
        threading.Thread(target=self._keep_trimming, name="ringlog-celery", daemon=True).start()
        threading.Thread(target=self._run, name="ringlog-celery", daemon=True).start()

    def start(self) -> None:
        """Lease records."""
        self.consumer.resume()
        self._is_active = True
        self.may_poll.set()

    def stop(self) -> None:
        """Lease no more records. Those that are held can still be acknowledged."""
        self._is_active = False
        self.consumer.pause()
        self.may_poll.set()

    def fetch_one(self, timeout: float) -> None:
        """Wait for one record on the calling thread, unless the feed leases by itself."""
        if not self._is_active and not self.records:
            self.consumer.resume()
            self.records += self.consumer.poll(timeout, 1)

    def close(self) -> None:
        """Send the acks, and leave the other records to other workers."""
        self._closed.set()
        self.may_poll.set()
        self.consumer.close()
        self._trim()  # a group that expires starts again at the oldest record

    def _keep_trimming(self) -> None:
        while not self._closed.wait(TRIM_INTERVAL_S):
            self._trim()

    def _run(self) -> None:
        extend_s = time.monotonic() + EXTEND_INTERVAL_S
        while not self._closed.is_set():
            try:
                self._step()
                if time.monotonic() > extend_s:
                    extend_s = time.monotonic() + EXTEND_INTERVAL_S
                    for record in [*self.held.copy().values(), *self.records.copy()]:
                        self.consumer.extend(record, DAY_MS)
            except ClientClosed:
                return
            except RinglogError as error:
                log.warning("cannot receive tasks: %s", error)
                time.sleep(POLL_S)

    def _step(self) -> None:
        self.may_poll.clear()
        if self._is_active and (count := self._wanted()) > 0:
            if records := self.consumer.poll(POLL_S, count):
                self.records += records
                self._on_records()
            return
        while self.consumer.paused and not self._closed.is_set() and self.records:
            self.consumer.nack(self.records.popleft(), 0, "the worker stopped reading this queue")
        self.may_poll.wait(POLL_S)
