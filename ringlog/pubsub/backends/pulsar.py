"""The Pulsar backend. Topics and subscriptions are Pulsar's own.

A temporary subscription is a reader, so it leaves nothing on the broker. The admin API is used only
for the topic lifecycle and to create missing tenants and namespaces.
"""

import contextlib
import json
import queue
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from urllib.parse import quote, urlsplit

import pulsar

from ringlog.pubsub.backend import Backend, Delivery, Receiver, Sender, Subscription
from ringlog.pubsub.config import DEFAULT_PULSAR_ADMIN_URL, Config
from ringlog.pubsub.errors import LoginRefused, SubscriptionBusy
from ringlog.pubsub.names import Topic, flatten

_TIMEOUT_S = 15
_MIN_QUEUE = 100
"""With a tiny queue, the broker drops non-persistent messages, and a failover can stall."""
_UNCHUNKED_BYTES = 100_000
"""A message up to this size is assumed to be whole. The client does not say whether it was."""
_UNAUTHORIZED, _NOT_FOUND, _CONFLICT = 401, 404, 409
_SHORT_LIVED = ("request", "response", "notify")
_RETENTION_MINUTES = 7 * 24 * 60


@contextlib.contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except pulsar.ConsumerBusy as error:
        raise SubscriptionBusy("The subscription has another consumer. Close it first.") from error
    except (pulsar.InvalidTopicName, pulsar.InvalidUrl, pulsar.InvalidConfiguration) as error:
        raise ValueError(f"Check the topic name and the pulsar_* settings: {error}") from error
    except (pulsar.AuthenticationError, pulsar.AuthorizationError) as error:
        raise LoginRefused(f"Pulsar refused the login. Check pulsar_api_key: {error}") from error
    except pulsar.PulsarException as error:
        raise ConnectionError(str(error)) from error


def _url(topic: Topic, *, plain: bool) -> str:
    if plain:
        scheme = "non-persistent" if topic.kind in ("q0", *_SHORT_LIVED) else "persistent"
        return f"{scheme}://{topic.tenant}/{topic.namespace}/{topic.name}"
    scheme = "non-persistent" if topic.qos == 0 else "persistent"
    suffix = "" if topic.kind in ("q0", "q1") else f".{topic.kind}"
    path = "/".join(flatten([part]) for part in (topic.tenant, topic.namespace, topic.name))
    return f"{scheme}://{path}{suffix}"


class _Sender(Sender):
    def __init__(self, client: pulsar.Client, url: str, topic: Topic) -> None:
        self._confirmed = topic.qos > 0
        # Pulsar can split only persistent messages into chunks.
        self._producer = client.create_producer(url, chunking_enabled=url.startswith("persistent"))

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
    def __init__(
        self, client: pulsar.Client, url: str, name: str, subscription: Subscription
    ) -> None:
        self._temporary = subscription.temporary
        self._persistent = url.startswith("persistent")
        self._shared = subscription.consumer_type == "shared"
        position = subscription.initial_position
        if self._temporary:
            self._source = client.create_reader(url, getattr(pulsar.MessageId, position))
            self._next = self._source.read_next
            return
        competing = self._shared and self._persistent
        self._source = client.subscribe(
            url,
            name,
            getattr(pulsar.ConsumerType, subscription.consumer_type.title()),
            initial_position=getattr(pulsar.InitialPosition, position.title()),
            receiver_queue_size=max(subscription.prefetch, 1 if competing else _MIN_QUEUE),
            negative_ack_redelivery_delay_ms=100,  # the client's minimum
        )
        self._next = self._source.receive

    @_translated_errors()
    def receive(self, timeout: float) -> Delivery | None:
        try:
            message = self._next(max(int(timeout * 1000), 1))
        except pulsar.Timeout:
            return None
        key = f"{message.message_id()} {message.publish_timestamp()}" if self._persistent else None
        attempt = message.redelivery_count() + 1
        return Delivery(message.data(), message.properties(), message, attempt, key)

    @_translated_errors()
    def ack(self, delivery: Delivery) -> None:
        if not self._temporary:
            self._source.acknowledge(delivery.token)

    @_translated_errors()
    def nack(self, delivery: Delivery) -> bool:
        """Nack only where it works.

        The client nacks just the last chunk of a message, and on a subscription that is not shared
        the broker redelivers every unacked message.
        """
        if works := self._shared and self._persistent and len(delivery.body) <= _UNCHUNKED_BYTES:
            self._source.negative_acknowledge(delivery.token)
        return works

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
        self._plain = config.pubsub_topic_names == "plain"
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
        return _url(topic, plain=self._plain)

    def open_sender(self, topic: Topic, options: Mapping[str, Any]) -> Sender:
        return self._open(topic, lambda: _Sender(self._client, self.map_topic(topic), topic))

    def open_receiver(self, subscription: Subscription) -> Receiver:
        topic, url = subscription.topic, self.map_topic(subscription.topic)
        name = subscription.name if self._plain else flatten([subscription.name])
        return self._open(topic, lambda: _Receiver(self._client, url, name, subscription))

    def _open[T](self, topic: Topic, connect: Callable[[], T]) -> T:
        with _translated_errors():
            try:
                return connect()
            except pulsar.TopicNotFound:
                self.create_topic(topic)
                return connect()
            except pulsar.Timeout:
                self._check_login()
                raise

    def _check_login(self) -> None:
        """Ask the admin API, because the client library reports a refused login as a timeout."""
        try:
            if self.config.pulsar_admin_url or self.config.has_default_pulsar:
                self._admin("GET", "clusters")
        except LoginRefused:
            raise
        except OSError, ValueError:
            pass

    def _paths(self, topic: Topic) -> tuple[str, str, str]:
        """Return a topic's scheme, `tenant/namespace` and name, as the admin API wants them."""
        scheme, _, *parts = self.map_topic(topic).split("/", 4)
        tenant, namespace, name = (quote(part, safe="") for part in parts)
        return scheme.rstrip(":"), f"{tenant}/{namespace}", name

    def create_topic(self, topic: Topic) -> None:
        scheme, namespace, name = self._paths(topic)
        if self._admin("GET", f"namespaces/{namespace}", allow=_NOT_FOUND) is None:
            tenant = {"allowedClusters": self._admin("GET", "clusters")}
            self._admin("PUT", f"tenants/{namespace.partition('/')[0]}", tenant, allow=_CONFLICT)
            # Without retention, Pulsar drops messages that no subscription is waiting for.
            minutes = 5 if topic.namespace in _SHORT_LIVED else _RETENTION_MINUTES
            minutes = -1 if topic.permanent else minutes
            retention = {"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1}
            policies = {"retention_policies": retention}
            self._admin("PUT", f"namespaces/{namespace}", policies, allow=_CONFLICT)
        self._admin("PUT", f"{scheme}/{namespace}/{name}", allow=_CONFLICT)

    def delete_topic(self, topic: Topic) -> None:
        ending = "/partitions" if self._is_listed(topic, "/partitioned") else ""
        path = "/".join(self._paths(topic))
        self._admin("DELETE", f"{path}{ending}?force=true", allow=_NOT_FOUND)

    def topic_exists(self, topic: Topic) -> bool:
        return self._is_listed(topic, "") or self._is_listed(topic, "/partitioned")

    def _is_listed(self, topic: Topic, listing: str) -> bool:
        scheme, namespace, _ = self._paths(topic)
        topics = self._admin("GET", f"{scheme}/{namespace}{listing}", allow=_NOT_FOUND)
        return self.map_topic(topic) in (topics or ())

    def _admin(self, method: str, path: str, body: object = None, allow: int = 0) -> Any:
        """Call the admin API and return its reply, or None if its status is `allow`."""
        first = (self.config.pulsar_admin_url or DEFAULT_PULSAR_ADMIN_URL).split(",")[0]
        url = f"{first.rstrip('/')}/admin/v2/{path}"
        if not url.startswith(("http://", "https://")):
            raise ValueError("pulsar_admin_url must start with http:// or https://.")
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(url, data, headers, method=method)  # noqa: S310 HTTP only
        opener = urllib.request.build_opener(_Redirects, _Token(self.config))
        try:
            with opener.open(request, timeout=_TIMEOUT_S) as reply:
                return json.loads(reply.read() or "{}")
        except urllib.error.HTTPError as error:
            with error:
                if error.code == allow:
                    return None
                if error.code == _UNAUTHORIZED:
                    raise LoginRefused(
                        f"{error.url} refused the login. Check pulsar_api_key. It is sent only to "
                        "the addresses in pulsar_admin_url, so list every broker there."
                    ) from error
                raise ConnectionError(f"{method} {url}: {error}: {error.read(300)!r}") from error

    def close(self) -> None:
        with contextlib.suppress(pulsar.PulsarException):
            self._client.close()


class _Redirects(urllib.request.HTTPRedirectHandler):
    """Follows a broker's redirect to the owner of a topic. By default, urllib refuses for PUT."""

    def redirect_request(self, req: urllib.request.Request, *reply: Any) -> urllib.request.Request:
        # The caller has checked the new URL's scheme.
        return urllib.request.Request(reply[-1], req.data, req.headers, method=req.method)  # noqa: S310


class _Token(urllib.request.BaseHandler):
    """Adds the token to requests for the configured broker's addresses, and to no others."""

    def __init__(self, config: Config) -> None:
        self._token = config.pulsar_api_key
        urls = DEFAULT_PULSAR_ADMIN_URL if config.has_default_pulsar else config.pulsar_admin_url
        self._origins = {urlsplit(url.strip())[:2] for url in (urls or "").split(",")}

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        if self._token and urlsplit(request.full_url)[:2] in self._origins:
            request.add_unredirected_header("Authorization", f"Bearer {self._token}")
            request.add_unredirected_header("X-Pulsar-Auth-Method-Name", "token")
        return request

    https_request = http_request
