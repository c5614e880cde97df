"""The dependencies that `broker.server` creates once and passes to the broker core."""

import dataclasses
import random
from collections.abc import Callable

from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.network.internal_client import InternalClient
from ringlog.broker.runtime.audit import AuditLog
from ringlog.broker.runtime.backup_state import BackupState
from ringlog.broker.runtime.interface import Runtime, StoreAccess
from ringlog.broker.runtime.links import Links
from ringlog.broker.runtime.missing_topics import MissingTopics
from ringlog.broker.runtime.quotas import Quotas
from ringlog.broker.security.authorizer import Authorizer
from ringlog.broker.security.keys import KeyRing
from ringlog.registry.interface import Registry
from ringlog.storage.fs.interface import Directory
from ringlog.storage.state.durable_marks import DurableMarks
from ringlog.storage.types import BrokerId, Quota

Silence = Callable[[bytes], int | None]
"""Maps a `Reply.sender` to the ms since its connection received anything, or None if unknown."""


@dataclasses.dataclass(frozen=True, slots=True)
class Context:
    """A broker's configuration, identity and I/O services."""

    config: BrokerConfig
    runtime: Runtime
    registry: Registry
    directory: Directory
    """The data directory, locked by this process."""
    marks: DurableMarks
    """The open durable marks file. The flusher flushes it with each group commit."""
    cluster_id: str
    broker_id: BrokerId
    directory_id: str
    """UUID of the data directory, which identifies this broker's replicas in Raft."""
    listen: str
    """The bound `host:port`, with port 0 resolved to the actual port."""
    advertise: str
    """The `host:port` advertised to clients."""
    started_ms: int
    rng: random.Random
    boot_id: str
    """UUID of this run of the process."""
    links: Links
    """The transport to other brokers."""
    internal_client: InternalClient
    """The client that group coordinators use to send ordinary requests to brokers."""
    silence: Silence = lambda _sender: None
    disk_wait_ms: Callable[[], int] = lambda: 0
    """Returns how long the data directory's disk currently takes to answer. Never blocks."""
    behind_ms: Callable[[], int] = lambda: 0
    """Returns the total time during which work has waited long for the reactor."""
    keys: KeyRing | None = None
    certificate_expiry: dict[str, int] = dataclasses.field(default_factory=dict)
    """The Unix time in ms at which each TLS certificate expires, by the name of its setting."""
    backup: BackupState = dataclasses.field(default_factory=BackupState)
    store: StoreAccess | None = None
    """None if the broker has no `object_store`."""
    authorizer: Authorizer | None = dataclasses.field(init=False)
    """None if the broker does not require keys, in which case everyone may do everything."""
    audit: AuditLog = dataclasses.field(init=False)
    quotas: Quotas = dataclasses.field(init=False)
    missing_topics: MissingTopics = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "audit", AuditLog(self.runtime.monotonic_ms))
        object.__setattr__(self, "quotas", Quotas(self.runtime, self._quota_of))
        object.__setattr__(self, "missing_topics", MissingTopics(self.runtime.monotonic_ms))
        authorizer = None
        if self.keys is not None and self.config.require_keys:
            auto_create = self.config.auto_create_topics
            authorizer = Authorizer(
                self.keys, self.registry.view, self.audit, auto_create=auto_create
            )
        object.__setattr__(self, "authorizer", authorizer)

    def _quota_of(self, name: str) -> Quota:
        user = self.authorizer and self.authorizer.user(name)
        return user.quota if user else Quota()
