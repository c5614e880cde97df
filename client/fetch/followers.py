"""Chooses between a partition's leader and a follower in the client's rack.

A follower supplies records and nothing else. Offsets are always looked up at the leader. After any
error, or an overdue response, the same fetch goes to the leader, whose answer decides. So a
follower's view never moves a position, ends a replay or reports a loss.

Based on KIP-392, except that the client chooses and the follower refuses (`fetching.fetch`).
"""

import logging
from typing import NamedTuple

from ringlog.client.fetch.partition_state import FetchState, FetchStatus
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.storage.types import TopicPartition

log = logging.getLogger("ringlog.client")

REFUSED_MS = 1_000
SILENT_MS = 10_000
MAX_AVOIDED_MS = 30_000
"""The leader is read for `REFUSED_MS` or `SILENT_MS`, doubling up to this with each failure.

Trying a follower that refuses costs a round trip, whereas a silent one delays the records.
"""

HELD_BACK_MS = 5_000
"""A reader that waits this long for a transaction asks the leader, which can name it."""


class _Avoided(NamedTuple):
    until_ms: int
    duration_ms: int
    failures: int


_NOT_AVOIDED = _Avoided(0, 0, 0)


class FollowerChooser:
    """The choice of replica for each partition of one fetcher."""

    def __init__(self, rack: str) -> None:
        self.rack = rack
        # Not a part of `FetchState`, which the reader of retries and leases keeps replacing.
        self._avoided: dict[TopicPartition, _Avoided] = {}
        self._held_back: dict[TopicPartition, tuple[int, int]] = {}
        """The offset at which a partition waits for a transaction, and since when."""
        self._has_checked_rack = False

    def choose(self, state: FetchState, leader: int, metadata: MetadataCache, now_ms: int) -> int:
        """Return the broker for a partition's next request, and set `is_at_follower`."""
        state.is_at_follower = False
        if state.status is not FetchStatus.READY or state.current_error is not None:
            return leader
        self._check_rack(metadata)
        nearby = metadata.replicas_in(self.rack, *state.partition)
        avoided = self._avoided.get(state.partition, _NOT_AVOIDED)
        if not nearby or leader in nearby or now_ms < avoided.until_ms:
            return leader
        if self._held_back_ms(state, now_ms) >= HELD_BACK_MS:
            return leader
        state.is_at_follower = True
        return nearby[avoided.failures % len(nearby)]

    def on_served(self, state: FetchState) -> None:
        """Note that the follower has answered without an error."""
        if (avoided := self._avoided.get(state.partition)) is not None:
            self._avoided[state.partition] = avoided._replace(duration_ms=0)

    def on_failed(self, state: FetchState, cause: str, now_ms: int, least_ms: int) -> None:
        """Have a partition read from its leader for at least `least_ms`."""
        last = self._avoided.get(state.partition, _NOT_AVOIDED)
        if not last.duration_ms:
            text = "reading %s from its leader instead of broker %d in rack %r: %s"
            log.info(text, state.partition, state.request_broker, self.rack, cause)
        duration_ms = min(MAX_AVOIDED_MS, max(least_ms, 2 * last.duration_ms))
        avoided = _Avoided(now_ms + duration_ms, duration_ms, last.failures + 1)
        self._avoided[state.partition] = avoided

    def _held_back_ms(self, state: FetchState, now_ms: int) -> int:
        offset, since_ms = self._held_back.pop(state.partition, (None, now_ms))
        if not state.waits_for_transaction:
            return 0
        if offset != state.fetch_from:
            since_ms = now_ms
        self._held_back[state.partition] = state.fetch_from, since_ms
        return now_ms - since_ms

    def _check_rack(self, metadata: MetadataCache) -> None:
        if self._has_checked_rack:
            return
        self._has_checked_rack = True
        racks = {broker.rack for broker in metadata.brokers}
        if self.rack not in racks:
            log.warning(
                "no running broker is in client_rack %r, so records are read from the leaders; "
                "the brokers' racks are %r",
                self.rack,
                sorted(racks),
            )
