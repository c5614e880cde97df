"""The state of a mirrored site, as `ringlog mirror status` shows it."""

from typing import NamedTuple

from ringlog.client.protocol.mirror import Site, lineage_of
from ringlog.tools.mirror.sites import Survey


class TopicStatus(NamedTuple):
    """One topic of the pair. A lag is None if it is unknown or does not apply."""

    topic: str
    state: str
    """`mirrored`, `deleted` (on the source) or `saved` (by a failback)."""
    end_offsets: list[int | None]
    """For each partition, the offset up to which it is copied. None while it has no leader."""
    lag_records: int | None
    lag_seconds: float | None


def topic_statuses(survey: Survey, *, with_lag: bool) -> list[TopicStatus]:
    """Return the status of every topic that has a lineage, sorted by name."""
    found = []
    for name, topic in sorted(survey.topics.items()):
        if (lineage := lineage_of(topic.config)) is None:
            continue
        rows = [survey.partitions.get((name, number)) for number in range(topic.partitions)]
        records = [row.lag_records if row else -1 for row in rows]
        times_ms = [row.lag_ms if row else -1 for row in rows]
        has_lag = with_lag and lineage.state == "mirrored"
        found.append(
            TopicStatus(
                name,
                lineage.state,
                [row.high_watermark if row else None for row in rows],
                sum(records) if has_lag and min(records) >= 0 else None,
                max(times_ms) / 1000 if has_lag and min(times_ms) >= 0 else None,
            )
        )
    return found


def failover_state(site: Site) -> str:
    """Return `off`, `ready` or `not ready`."""
    if not site.arbiter:
        return "off"
    return "ready" if site.may_take_over or site.needs_lease else "not ready"
