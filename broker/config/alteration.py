"""What a change of a topic's settings lets the brokers delete that they would have kept.

The numbers alone do not tell. Any explicit `retention.ms` ends the wait for groups, even one that
is longer than the default, and so does any explicit `delete.retention.ms`.
"""

import math
from collections.abc import Mapping

from ringlog.broker.config.topic import TopicSettings, check_alteration, parse_settings
from ringlog.client.protocol.retention import CheckAlterationResponse
from ringlog.client.runtime.units import with_unit
from ringlog.registry.history import is_tiered

_COMPACTION_DELAYS = (
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "delete.retention.ms",
    "segment.ms",  # only closed segments are compacted
    "segment.bytes",
)


def effect_of(
    current: Mapping[str, str], changes: Mapping[str, str | None], now_ms: int
) -> CheckAlterationResponse:
    """Compare a topic's settings before and after valid changes, by the retention clock's time."""
    before = parse_settings(current, replication_factor=1)  # any settings allow that factor
    after = check_alteration(current, changes, replication_factor=1)
    effect = CheckAlterationResponse(dict(after.values), [])
    also = ", even the latest of a key" if before.is_compacted else ""
    age_ms = _limit(after, "retention.ms")
    # A tiered topic of release 0.11.0 keeps its whole history until it gets an explicit limit.
    gets_limit = is_tiered(current) and "retention.ms" in changes.keys() - current.keys()
    is_shorter = age_ms < (math.inf if gets_limit else _limit(before, "retention.ms"))
    ends_hold = before.holds_segments and not after.holds_segments and age_ms < math.inf
    if is_shorter or ends_hold:
        effect.expired_ms = max(0, now_ms - int(age_ms))
        effect.waits_for_groups = after.holds_segments
        age = with_unit("retention.ms", age_ms)
        when = "once all groups have" if after.holds_segments else "whether or not groups have"
        effect.rules.append(
            f"retention would delete the records older than {age}{also}, {when} finished them"
        )
    size_bytes = _limit(after, "retention.bytes")
    # A compacted topic's size limit is paused during an import.
    ends_import = after.is_compacted and before.import_source and not after.import_source
    is_smaller = size_bytes < (math.inf if ends_import else _limit(before, "retention.bytes"))
    if is_smaller:
        effect.size_bytes = int(size_bytes)
        size = with_unit("retention.bytes", size_bytes)
        effect.rules.append(
            f"retention would delete the oldest records beyond {size} in each partition{also}"
        )
    if is_tiered(before.values) and not is_tiered(after.values):
        effect.ends_tiering = True
        effect.rules.append("the records that are only in the object store would be deleted")
    # A lower retention closes the active segment sooner.
    if rule := _compaction_rule(before, after, rolls_sooner=is_shorter or is_smaller):
        effect.compacts = True
        effect.rules.append(rule)
    return effect


def _limit(settings: TopicSettings, name: str) -> float:
    """Return a retention limit of the whole history, or infinity if it does not apply."""
    limit = int(settings.values[name])
    return limit if limit >= 0 and "delete" in settings.values["cleanup.policy"] else math.inf


def _compaction_rule(before: TopicSettings, after: TopicSettings, *, rolls_sooner: bool) -> str:
    if not after.is_compacted:
        return ""
    if not before.is_compacted:
        return "compaction would delete all but the newest record of each key"
    old, new = before.values, after.values
    if rolls_sooner or any(float(new[name]) < float(old[name]) for name in _COMPACTION_DELAYS):
        return "compaction would delete replaced records or tombstones sooner"
    if before.holds_tombstones and not after.holds_tombstones:
        return "compaction would delete tombstones whether or not groups have finished them"
    return ""
