"""Creates the topics and partitions that a failover left behind, for the batches that need them.

A site that is promoted by force lacks what the mirror had not copied yet. Sending the records to
other partitions instead would break the order of their keys. While the creation fails, as it does
for a user without the right, the batches wait for an operator until their delivery timeout.

The companion of scheduled records is also missing after its topic was deleted and created again.
"""

import logging
import random
from collections.abc import Callable

from ringlog.client.errors import BrokerError, InvalidPartitions, RinglogError, TopicExists
from ringlog.client.network.engine import Host
from ringlog.client.network.requests import AT_CONTROLLER, Request, Response
from ringlog.client.protocol.messages import AddPartitionsRequest, CreateTopicRequest, Message
from ringlog.client.protocol.owned_topics import apparent_owner
from ringlog.client.protocol.scheduled import PrepareScheduleRequest
from ringlog.client.runtime.log_throttle import LogThrottle

log = logging.getLogger("ringlog.client")

RETRY_MS = 1_000


class PartitionCreator:
    """Sends one request at a time for each topic. I/O thread only."""

    def __init__(self, client: Host, rng: random.Random) -> None:
        self._client = client
        self._rng = rng
        self._not_before_ms: dict[str, int] = {}
        self._warnings = LogThrottle()

    def create(self, topic: str, now_ms: int) -> None:
        """Give `topic` as many partitions as it had on the former site."""
        network, timeout_ms = self._client.network, self._client.config.request_timeout_ms
        count = network.metadata.left_behind.get(topic)
        if count is None or now_ms < self._not_before_ms.get(topic, now_ms):
            return
        body: Message = AddPartitionsRequest(topic, count, timeout_ms, force=True)
        if network.metadata.topic(topic) is None:
            body = CreateTopicRequest(topic, count, -1, {}, self._rng.randbytes(16), timeout_ms)

        def on_done(response: Response, now_ms: int) -> None:
            self._not_before_ms[topic] = now_ms + RETRY_MS
            if response.error is None:
                text = "the promoted site lacked partitions of topic %r; it now has %d"
                log.warning(text, topic, count)
            elif isinstance(response.error, TopicExists | InvalidPartitions):
                return  # another producer was faster
            elif self._warnings.count(topic, now_ms):
                text = "records wait until topic %r has %d partitions on the promoted site: %s"
                log.warning(text, topic, count, response.error)

        self._not_before_ms[topic] = now_ms + timeout_ms
        network.submit(Request(AT_CONTROLLER, body, timeout_ms=timeout_ms, on_done=on_done), now_ms)

    def create_companion(
        self, name: str, on_refused: Callable[[str, RinglogError], None], now_ms: int
    ) -> None:
        """Have the controller create a companion. `on_refused` gets its name and a final error."""
        if now_ms < self._not_before_ms.get(name, now_ms):
            return
        network = self._client.network
        timeout_ms = self._client.config.request_timeout_ms
        topic = apparent_owner(name).topic

        def on_done(response: Response, now_ms: int) -> None:
            self._not_before_ms[name] = now_ms + RETRY_MS
            network.refresh([topic, name], now_ms)
            if isinstance(response.error, BrokerError) and not response.error.retriable:
                on_refused(name, response.error)

        self._not_before_ms[name] = now_ms + timeout_ms
        body = PrepareScheduleRequest(topic, create=True, timeout_ms=timeout_ms)
        network.submit(Request(AT_CONTROLLER, body, timeout_ms=timeout_ms, on_done=on_done), now_ms)
