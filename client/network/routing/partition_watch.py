"""Notice added partitions within seconds, without refreshing all metadata that often.

One ListOffsets request asks for the first partition that each cached topic is not known to have.
Any broker rejects that with `UNKNOWN_PARTITION` until the topic grows. Unlike a metadata request,
this costs the same for any number of partitions and never auto-creates a topic that was deleted.
"""

from collections.abc import Callable
from functools import partial

from ringlog.client.errors import ErrorCode, RinglogError
from ringlog.client.network.engine import Host
from ringlog.client.network.requests import ANY_BROKER, Request, Response
from ringlog.client.protocol.messages import (
    EARLIEST,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
)

INTERVAL_MS = 4_000
MAX_TOPICS = 1_000
"""The most topics in one request. If a client has more, they take turns."""

_NOT_GROWN = frozenset({ErrorCode.UNKNOWN_PARTITION, ErrorCode.UNKNOWN_TOPIC})


class PartitionWatch:
    """An agent that refreshes a topic's metadata when the topic has gained partitions."""

    def __init__(self, client: Host, topics: Callable[[], tuple[str, ...]] | None = None) -> None:
        """`topics` returns the topics to watch. The default is all that the client has cached."""
        self._client = client
        self._topics = topics or (lambda: client.network.metadata.names)
        self._due_ms: int | None = None
        self._unchecked: tuple[str, ...] = ()

    def tick(self, now_ms: int) -> int | None:
        """Send a request if one is due, and return the time of the next."""
        if self._due_ms is None:
            self._due_ms = now_ms + INTERVAL_MS
        if now_ms < self._due_ms:
            return self._due_ms
        network = self._client.network
        if network.max_message_bytes is None:
            return None  # not connected, and this check is no reason to connect
        names = self._unchecked or self._topics()
        self._unchecked = names[MAX_TOPICS:]
        rows = [
            ListOffsetsPartition(view.name, b"", len(view.partitions), EARLIEST)
            for view in map(network.metadata.topic, names[:MAX_TOPICS])
            if view is not None
        ]
        timeout_ms = self._client.config.request_timeout_ms
        # While a request is outstanding, the next one waits for its timeout.
        self._due_ms = now_ms + INTERVAL_MS + (timeout_ms if rows else 0)
        if rows:
            on_done = partial(self._on_response, rows)
            body = ListOffsetsRequest(rows)
            network.submit(
                Request(ANY_BROKER, body, timeout_ms=timeout_ms, on_done=on_done, retry=False),
                now_ms,
            )
        return self._due_ms

    def _on_response(
        self, rows: list[ListOffsetsPartition], response: Response, now_ms: int
    ) -> None:
        self._due_ms = now_ms + INTERVAL_MS
        if isinstance(response.body, ListOffsetsResponse):
            grown = [
                row.topic
                for row, result in zip(rows, response.body.results, strict=False)
                if result.error is None or result.error.code not in _NOT_GROWN
            ]
            if grown:
                self._client.network.refresh(grown, now_ms)

    def on_client_ended(self, error: RinglogError) -> None:
        """Do nothing, since no caller waits for this agent."""
