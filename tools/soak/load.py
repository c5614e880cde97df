"""The workload parameters of a soak test."""

import uuid
from dataclasses import dataclass, field

from ringlog.tools.history.journal import Journal


def _new_run() -> str:
    return uuid.uuid4().hex[:8]


@dataclass(frozen=True)
class Load:
    """The workload of one soak run. `records_per_second` is the total over all producers."""

    topic: str
    bootstrap_servers: str | tuple[str, ...] | None = None
    producers: int = 2
    readers: int = 1
    """Number of consumers without a group. Each reads every partition in order."""
    members: int = 0
    """Number of members in the consumer group, which must receive every record."""
    records_per_second: int = 1_000
    value_bytes: int = 100
    delivery_timeout_ms: int = 30_000
    """Time after which an unacknowledged record's outcome is recorded as unknown."""
    patience_s: float = 120.0
    """Seconds that the cluster gets to recover, and consumers to catch up, before a check."""
    run: str = field(default_factory=_new_run)
    """Unique run id. It is part of the client names, to tell this run's records from older ones."""

    @property
    def group(self) -> str:
        """The consumer group's id, or an empty string if the workload has no group."""
        return f"soak-{self.run}" if self.members else ""


@dataclass(frozen=True)
class Client:
    """The name, workload and journal of one soak client."""

    name: str
    load: Load
    journal: Journal
    partitions: int
