"""Notice new topics that match a subscribed pattern, and their new partitions.

The watcher requests metadata every `WATCH_MS`. It is idle for a subscription by name. New
partitions are then assigned by the coordinator, or noticed by `routing.partition_watch`.
"""

import logging
import re
from collections.abc import Sequence
from functools import partial

from ringlog.client.errors import ErrorCode, InvalidArgument, RinglogError, some_of
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.partition_state import FetchStatus
from ringlog.client.group.member import GroupCore
from ringlog.client.network.engine import Host
from ringlog.client.network.requests import ANY_BROKER, Request, Response
from ringlog.client.protocol.messages import MetadataRequest, MetadataResponse, TopicMetadata
from ringlog.client.protocol.owned_topics import apparent_owner
from ringlog.client.runtime.arguments import topic_names

log = logging.getLogger("ringlog.client")

WATCH_MS = 3_000

Topics = str | Sequence[str] | re.Pattern[str]


def subscription(topics: Topics | None, pattern: object = None) -> Topics:
    """Validate the arguments of `subscribe`, and return the names or the compiled pattern."""
    if (topics is None) == (pattern is None):
        raise InvalidArgument(
            "subscribe() takes either topics or a pattern", hint="pass exactly one of them"
        )
    if pattern is None and not isinstance(topics, re.Pattern):
        return topic_names(topics)
    given = topics if pattern is None else pattern
    if isinstance(given, re.Pattern) and isinstance(given.pattern, str):
        return given
    hint = r'pass a regular expression as a string, such as r"orders\..*"'
    if not isinstance(given, str):
        raise InvalidArgument(f"invalid pattern {given!r}", hint=hint)
    try:
        return re.compile(given)
    except re.error as error:
        raise InvalidArgument(f"invalid pattern {given!r}: {error}", hint=hint) from None


def matching(
    pattern: re.Pattern[str], metadata: MetadataResponse, unreadable: set[str]
) -> list[TopicMetadata]:
    """Return the online topics that match, by name, except the kinds that patterns skip.

    Those that the user may not read are added to `unreadable`, with a warning if they are new.
    """
    found = [
        one
        for one in metadata.topics
        if pattern.fullmatch(one.name)
        and apparent_owner(one.name, one.dead_letter_of).kind.matches_patterns
    ]
    refused = {
        one.name for one in found if one.error and one.error.code == ErrorCode.NOT_AUTHORIZED
    }
    if new := sorted(refused - unreadable):
        unreadable.update(new)
        text = "the pattern %r leaves out %s, which this user may not read"
        log.warning(text, pattern.pattern, some_of(new))
    return sorted((one for one in found if one.error is None), key=lambda one: one.name)


class TopicWatcher:
    """Keeps a consumer's subscription up to date. Runs on the I/O thread."""

    def __init__(self, client: Host, agent: FetchAgent, core: GroupCore | None) -> None:
        """`core` is the consumer's group state, or None without a group."""
        self._client = client
        self._agent = agent
        self._core = core
        self._due_ms: int | None = None
        self._is_waiting = False

    def tick(self, now_ms: int) -> int | None:
        """Request metadata if it is time, and return the time of the next request."""
        pattern = self._agent.pattern
        if self._is_waiting or pattern is None:
            return None
        if self._due_ms is not None and now_ms < self._due_ms:
            return self._due_ms
        is_due, self._due_ms = self._due_ms is not None, now_ms + WATCH_MS
        if is_due:
            self._is_waiting = True
            request = Request(
                ANY_BROKER,
                MetadataRequest(purpose="read"),
                timeout_ms=self._client.config.request_timeout_ms,
                on_done=partial(self._on_metadata, pattern),
            )
            self._client.network.submit(request, now_ms)
        return self._due_ms

    def on_client_ended(self, error: RinglogError) -> None:
        """Do nothing, because the watcher holds no resources."""

    def _on_metadata(self, pattern: re.Pattern[str], answer: Response, _now_ms: int) -> None:
        self._is_waiting = False
        if not isinstance(answer.body, MetadataResponse):
            return
        topics = matching(pattern, answer.body, self._agent.unreadable)
        names = tuple(one.name for one in topics)
        with self._agent.changed:
            if self._agent.pattern is not pattern:
                return
            if self._core is None:
                self._agent.follow(names, pattern)
                self._assign(topics)
            elif self._core.is_joined and names != self._core.member.topics:
                # This repeats a refused change, since its cause may have been removed.
                self._core.member.join(names, follows_pattern=True)
            elif self._core.is_joined:
                self._core.member.on_matches_unchanged()
            self._agent.changed.notify_all()

    def _assign(self, topics: list[TopicMetadata]) -> None:
        """Add new partitions, and drop those of deleted or recreated topics."""
        fetcher, uuids = self._agent.fetcher, {one.name: one.topic_uuid for one in topics}
        for partition, state in list(fetcher.states.items()):
            # Only the leader's error proves a deletion, since one broker's metadata can be stale.
            is_gone = state.topic_uuid != uuids.get(partition.topic)
            if is_gone and state.status is FetchStatus.HALTED and not state.chunks:
                fetcher.remove(partition)
        for topic in topics:
            self._agent.adopt(topic.name, len(topic.partitions))
