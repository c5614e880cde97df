"""Topic and subscription names, and their mapping to names that every broker accepts."""

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

QOS_LEVELS = ("q0", "q1", "q2")
CLASSES = ("flow", "request", "response", "notify")

_PLAIN_PART = re.compile(r"[a-z0-9]+(-[a-z0-9]+)*")
_MAX_FLAT_LENGTH = 100
_MAX_TENANT_LENGTH = 48


@dataclass(frozen=True)
class Topic:
    """A parsed topic name."""

    kind: str
    """One of `QOS_LEVELS` or `CLASSES`, or `dlq` for a dead-letter topic."""
    tenant: str
    """The tenant, or the topicspace of a `class:topicspace:name` name."""
    namespace: str
    """The namespace, or the class of a `class:topicspace:name` name."""
    name: str
    flat: str
    """A unique name that starts with the tenant: at most 206 characters of `[a-z0-9.-]`."""

    @cached_property
    def qos(self) -> int:
        """0 for best effort, 1 for at least once, 2 for at least once with duplicates filtered."""
        return QOS_LEVELS.index(self.kind) if self.kind in QOS_LEVELS else 1

    @property
    def durable(self) -> bool:
        """Whether messages must survive a broker restart and be kept for days, not minutes."""
        return self.kind in ("q1", "q2", "flow", "dlq")

    @property
    def permanent(self) -> bool:
        """Whether messages never expire. TrustGraph 1.8 keeps its configuration in such a topic."""
        return self.kind in ("q1", "q2") and (self.tenant, self.namespace) == ("tg", "config")

    @property
    def broadcast(self) -> bool:
        """Whether every consumer gets a temporary subscription of its own."""
        return self.kind in ("response", "notify")


def topic(queue_name: str, qos: str = "q1", tenant: str = "tg", namespace: str = "flow") -> str:
    """Build a topic name of the form `qos/tenant/namespace/name`."""
    return _join("/", qos, QOS_LEVELS, tenant, namespace, queue_name)


def queue(topic: str, cls: str = "flow", topicspace: str = "tg") -> str:
    """Build a topic name of the form `class:topicspace:name`."""
    return _join(":", cls, CLASSES, topicspace, topic)


def _join(separator: str, kind: str, kinds: Sequence[str], *parts: str) -> str:
    if kind not in kinds:
        raise ValueError(f"Unknown topic kind {kind!r}. Valid values: {', '.join(kinds)}.")
    for part in parts[:-1]:
        if separator in part:
            raise ValueError(f"{part!r} contains {separator!r}, which only the queue name may.")
    name = separator.join((kind, *parts))
    parse_topic(name)
    return name


def parse_topic(name: str | Topic) -> Topic:
    """Parse either form of topic name. A bare name is short for `flow:tg:name`."""
    if isinstance(name, Topic):
        return name
    if not isinstance(name, str):
        raise TypeError(f"A topic name must be a str, not {type(name).__name__}.")
    text = name if re.search("[/:]", name) else f"flow:tg:{name}"
    if match := re.fullmatch(r"(q[012])/([^/]+)/([^/]+)/(.+)", text):
        kind, tenant, *rest = text.split("/")
        return Topic(kind, tenant, match[3], match[4], _in_tenant(tenant, [kind, *rest]))
    if match := re.fullmatch(rf"({'|'.join(CLASSES)}):([^:]+):(.+)", text):
        kind, tenant, *rest = text.split(":")
        return Topic(kind, tenant, kind, match[3], _in_tenant(tenant, [kind, *rest]))
    raise ValueError(
        f"Invalid topic name {name!r}. Use QOS/TENANT/NAMESPACE/NAME, where QOS is one of "
        f"{', '.join(QOS_LEVELS)}, or CLASS:TOPICSPACE:NAME, where CLASS is one of "
        f"{', '.join(CLASSES)}."
    )


def _in_tenant(tenant: str, parts: Sequence[str]) -> str:
    """Flatten `parts` behind a prefix that no other tenant has, so that one ACL can match it."""
    prefix = f"{flatten([tenant], _MAX_TENANT_LENGTH)}."
    return prefix + flatten(parts, _MAX_FLAT_LENGTH - len(prefix))


def flatten(parts: Sequence[str], max_length: int = _MAX_FLAT_LENGTH) -> str:
    """Join the parts of a name with dots, so that different parts give different results.

    A name that is long or has unusual characters is simplified and gets `--` and a hash appended.
    Underscores and capitals count as unusual, because some brokers confuse `a_b` with `a.b` and
    some file systems confuse `A` with `a`. The result never contains `..`.
    """
    joined = ".".join(parts)
    if len(joined) <= max_length and all(map(_PLAIN_PART.fullmatch, parts)):
        return joined
    readable = ".".join("-".join(re.findall("[a-z0-9]+", p.lower())) or "x" for p in parts)
    digest = hashlib.sha256("".join(f"{len(p)}:{p}" for p in parts).encode()).hexdigest()[:32]
    return f"{readable[: max_length - 34]}--{digest}"


def flatten_subscription(topic: Topic, subscription: str) -> str:
    """Return a name for a subscription that is unique across topics, at most 202 characters."""
    prefix = _in_tenant(topic.tenant, [topic.flat]) if topic.kind == "dlq" else topic.flat
    return f"{prefix}..{flatten([subscription])}"


def dead_letter_topic(topic: str | Topic, subscription: str | None = None) -> Topic:
    """Return the topic that receives a subscription's dead letters, for `create_consumer`.

    All temporary subscriptions of a topic share one. Omit `subscription` to get it.
    """
    source = parse_topic(topic)
    shared = subscription is None or source.broadcast
    flat = f"{flatten_subscription(source, '' if shared else str(subscription))}.dlq"
    return Topic("dlq", source.tenant, source.namespace, flat, flat)
