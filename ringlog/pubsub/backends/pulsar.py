"""The Pulsar backend. Topics and subscriptions are Pulsar's own.

A temporary subscription is a reader, so it leaves nothing on the broker. The admin API is used only
for the topic lifecycle and to create missing tenants and namespaces.
"""

import contextlib
import json
import queue
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

import pulsar

from ringlog.pubsub.backend import Backend, Delivery, Receiver, Sender, Subscription
from ringlog.pubsub.config import Config
from ringlog.pubsub.errors import SubscriptionBusy
from ringlog.pubsub.names import Topic, flatten

T = TypeVar("T")

_TIMEOUT_S = 15
_PREFETCH = 100
_NOT_FOUND, _CONFLICT = 404, 409
_RETENTION_MINUTES = 7 * 24 * 60


@contextlib.contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except pulsar.ConsumerBusy as error:
        raise SubscriptionBusy("The subscription has another consumer. Close it first.") from error
    except (pulsar.InvalidTopicName, pulsar.InvalidUrl, pulsar.InvalidConfiguration) as error:
        raise ValueError(f"Check the topic name and the pulsar_* settings: {error}") from error
    except pulsar.PulsarException as error:
        raise ConnectionError(str(error)) from error


def _namespace(topic: Topic) -> str:
    return f"{flatten([topic.tenant])}/{flatten([topic.namespace])}"


def _url(topic: Topic) -> str:
    scheme = "non-persistent" if topic.qos == 0 else "persistent"
    suffix = "" if topic.kind in ("q0", "q1") else f".{topic.kind}"
    return f"{scheme}://{_namespace(topic)}/{flatten([topic.name])}{suffix}"


class _Sender(Sender):
    def __init__(self, client: pulsar.Client, topic: Topic) -> None:
        self._confirmed = topic.qos > 0  # Pulsar can split only persistent messages into chunks
        self._producer = client.create_producer(_url(topic), chunking_enabled=self._confirmed)

    @_translated_errors()
    def send(self, body: bytes, properties: Mapping[str, str], timeout: float) -> None:
        results: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._producer.send_async(body, lambda result, _: results.put(result), dict(properties))
        try:
            result = results.get(timeout=timeout if self._confirmed else 0)
        except queue.Empty:
            if self._confirmed:
                raise TimeoutError("Pulsar did not confirm the message.") from None
            return
        if result == pulsar.Result.MessageTooBig:
            raise ValueError("The message is too large. Raise the broker's maxMessageSize.")
        if result != pulsar.Result.Ok:
            raise ConnectionError(f"Pulsar did not store the message: {result}")

    @_translated_errors()
    def flush(self) -> None:
        if not self._confirmed and self._producer.is_connected():
            self._producer.flush()

    @_translated_errors()
    def close(self) -> None:
        self._producer.close()


class _Receiver(Receiver):
    def __init__(self, client: pulsar.Client, subscription: Subscription) -> None:
        self._temporary = subscription.temporary
        self._nacks: Counter[str] = Counter()
        """By message id. The broker counts redeliveries only on shared subscriptions."""
        url, position = _url(subscription.topic), subscription.initial_position
        if self._temporary:
            self._source = client.create_reader(url, getattr(pulsar.MessageId, position))
            self._next = self._source.read_next
            return
        self._source = client.subscribe(
            url,
            flatten([subscription.name]),
            getattr(pulsar.ConsumerType, subscription.consumer_type.title()),
            initial_position=getattr(pulsar.InitialPosition, position.title()),
            receiver_queue_size=_PREFETCH,
            negative_ack_redelivery_delay_ms=subscription.options.get("retry_backoff_ms", 500),
        )
        self._next = self._source.receive

    @_translated_errors()
    def receive(self, timeout: float) -> Delivery | None:
        try:
            message = self._next(max(int(timeout * 1000), 1))
        except pulsar.Timeout:
            return None
        failures = max(message.redelivery_count(), self._nacks[str(message.message_id())])
        return Delivery(message.data(), message.properties(), message, failures + 1)

    @_translated_errors()
    def ack(self, delivery: Delivery) -> None:
        self._nacks.pop(str(delivery.token.message_id()), None)
        if not self._temporary:
            self._source.acknowledge(delivery.token)

    @_translated_errors()
    def nack(self, delivery: Delivery) -> None:
        self._nacks[str(delivery.token.message_id())] = delivery.attempt
        self._source.negative_acknowledge(delivery.token)

    @_translated_errors()
    def close(self, *, unsubscribe: bool) -> None:
        try:
            if unsubscribe and not self._temporary:
                self._source.unsubscribe()
        except pulsar.BrokerMetadataError as error:  # how the client reports a refusal
            raise SubscriptionBusy(
                f"Pulsar did not delete the subscription. Close its other consumers. {error}"
            ) from error
        finally:
            with contextlib.suppress(pulsar.AlreadyClosed):
                self._source.close()


class PulsarBackend(Backend):
    """Shares one client among all topics."""

    transient_errors = (OSError,)

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        token = config.pulsar_api_key
        self._client = pulsar.Client(
            config.pulsar_host,
            authentication=pulsar.AuthenticationToken(token) if token else None,
            listener_name=config.pulsar_listener,
            operation_timeout_seconds=_TIMEOUT_S,
            tls_validate_hostname=True,
            logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error),
        )

    def map_topic(self, topic: Topic) -> str:
        return _url(topic)

    def open_sender(self, topic: Topic, options: Mapping[str, Any]) -> Sender:
        return self._open(topic, lambda: _Sender(self._client, topic))

    def open_receiver(self, subscription: Subscription) -> Receiver:
        return self._open(subscription.topic, lambda: _Receiver(self._client, subscription))

    def _open(self, topic: Topic, connect: Callable[[], T]) -> T:
        with _translated_errors():
            with contextlib.suppress(pulsar.TopicNotFound):
                return connect()
            self.create_topic(topic)
            return connect()

    def create_topic(self, topic: Topic) -> None:
        namespace = _namespace(topic)
        if self._admin("GET", f"namespaces/{namespace}", allow=_NOT_FOUND) is None:
            tenant = {"allowedClusters": self._admin("GET", "clusters")}
            self._admin("PUT", f"tenants/{namespace.partition('/')[0]}", tenant, allow=_CONFLICT)
            # Without retention, Pulsar drops messages that no subscription is waiting for.
            minutes = (
                5 if topic.namespace in ("request", "response", "notify") else _RETENTION_MINUTES
            )
            retention = {"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1}
            policies = {"retention_policies": retention}
            self._admin("PUT", f"namespaces/{namespace}", policies, allow=_CONFLICT)
        self._admin("PUT", _url(topic).replace("://", "/"), allow=_CONFLICT)

    def delete_topic(self, topic: Topic) -> None:
        self._admin("DELETE", _url(topic).replace("://", "/") + "?force=true", allow=_NOT_FOUND)

    def topic_exists(self, topic: Topic) -> bool:
        scheme = _url(topic).partition(":")[0]
        topics = self._admin("GET", f"{scheme}/{_namespace(topic)}", allow=_NOT_FOUND)
        return _url(topic) in (topics or ())

    def _admin(self, method: str, path: str, body: object = None, allow: int = 0) -> Any:
        """Call the admin API and return its reply, or None if its status is `allow`."""
        url = f"{self.config.pulsar_admin_url.rstrip('/')}/admin/v2/{path}"
        if not url.startswith(("http://", "https://")):
            raise ValueError("pulsar_admin_url must start with http:// or https://.")
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/json"}
        if self.config.pulsar_api_key:
            headers["Authorization"] = f"Bearer {self.config.pulsar_api_key}"
        request = urllib.request.Request(url, data, headers, method=method)  # noqa: S310 HTTP only
        try:
            with _OPENER.open(request, timeout=_TIMEOUT_S) as reply:
                return json.loads(reply.read() or "{}")
        except urllib.error.HTTPError as error:
            with error:
                if error.code == allow:
                    return None
                raise ConnectionError(f"{method} {url}: {error}: {error.read(300)!r}") from error

    def close(self) -> None:
        with contextlib.suppress(pulsar.PulsarException):
            self._client.close()


class _Redirects(urllib.request.HTTPRedirectHandler):
    """Follows a broker's redirect to the owner of a topic. By default, urllib refuses for PUT."""

    def redirect_request(self, req: urllib.request.Request, *reply: Any) -> urllib.request.Request:
        # The caller has checked the new URL's scheme.
        return urllib.request.Request(reply[-1], req.data, req.headers, method=req.method)  # noqa: S310


_OPENER = urllib.request.build_opener(_Redirects)
