"""What `ringlog topic alter` would change and delete."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from ringlog.broker.config.topic import check_alteration, check_min_insync, normalize
from ringlog.client.errors import InvalidReplicationFactor, InvalidRequest, UnknownTopic
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.client.protocol.mirror import IMPORT_SOURCE, SITE_TOPIC
from ringlog.client.topic_info import TopicInfo
from ringlog.registry.history import is_tiered
from ringlog.tools.cli.counts import records_in
from ringlog.tools.cli.dry_runs import BOUND_NOTE, DryRun, Note, check_not_internal
from ringlog.tools.cli.output import counted
from ringlog.tools.cli.records.retention_change import (
    first_unexpired,
    latest_cuts,
    lowered_limits,
    size_note,
)
from ringlog.tools.cli.terminal.settings import with_unit

_COMPACTION_DELAYS = (
    *("min.compaction.lag.ms", "max.compaction.lag.ms"),
    *("min.cleanable.dirty.ratio", "delete.retention.ms"),
    *("segment.ms", "segment.bytes"),  # only closed segments are compacted
)


class Alteration:
    """A change of one topic, checked by the rules that a broker of this version applies.

    The protocol has no request that only validates. Limits that depend on a broker's own settings
    are therefore checked only by the real change.
    """

    def __init__(
        self,
        dry_run: DryRun,
        name: str,
        changes: Mapping[str, str | None],
        factor: int | None,
        *,
        allow_fewer: bool,
    ) -> None:
        self._dry_run = dry_run
        self._changes = changes
        self._before = dry_run.admin.describe_topic(name)
        self._after = _altered(self._before, changes)
        self._factor = factor or self._before.replication_factor
        if self._factor < self._before.replication_factor and not allow_fewer:
            raise InvalidRequest(
                f"topic {name!r} has more than {counted(self._factor, 'replica')}",
                hint="to delete replicas, add --allow-fewer",
            )
        if self._factor > self._before.replication_factor:
            _check_brokers(dry_run, self._factor)

    @property
    def deletes(self) -> bool:
        """Whether records or replicas can be deleted that the present settings keep."""
        is_fewer = self._factor < self._before.replication_factor
        return bool(self._limits() or self._starts("compact") or self._ends_tiering() or is_fewer)

    def lines(self) -> Iterator[str]:
        """Describe the change."""
        before = self._before
        yield self._dry_run.cluster()
        for name in self._changes:
            old = with_unit(name, before.config.get(name, "its default"))
            new = with_unit(name, self._after.config.get(name, "its default"))
            if old == new:
                yield f"{name} of {before.name} would stay {old}"
            else:
                yield f"would change {name} of {before.name} from {old} to {new}"
        if self._factor != before.replication_factor:
            yield _factor_change(before, self._factor)
        has_cuts = self._limits() or self._ends_tiering()
        if self._starts("compact"):
            yield "compaction would delete all but the newest record of each key"
            yield from self._losses() if has_cuts else map(Note, self._losses())
        elif self._compacts_more():
            sooner = "compaction would delete replaced records or tombstones sooner"
            yield Note(sooner) if has_cuts else sooner
            yield from self._losses()
        else:
            yield from self._losses() if has_cuts else ["no record would be deleted"]

    def _losses(self) -> Iterator[str]:
        """Give upper bounds, and say why the real loss can be smaller."""
        before, limits = self._before, self._limits()
        by_age = first_unexpired(before, limits, self._dry_run.servers)
        cuts = latest_cuts(before, limits, by_age)
        for row in before.partitions:
            if self._compacts_more():  # any record may be replaced
                cuts[row.partition] = row.high_watermark + row.held_back
            elif self._ends_tiering():
                cuts[row.partition] = max(cuts[row.partition], row.local_start or 0)
        count = sum(row.records_before(cuts[row.partition]) for row in before.partitions)
        yield f"would delete up to about {count} of {counted(records_in(before) or 0, 'record')}"
        if note := size_note(before, limits):
            yield Note(note)
        if any(by_age[row.partition] > row.log_start for row in before.partitions):
            age = with_unit("retention.ms", limits["retention.ms"])
            yield Note(
                "records are counted by their timestamps, but a segment also stays until its last "
                f"append is {age} old, so backfilled records are deleted later"
            )
        yield from self._dry_run.consequences(before, cuts)
        yield BOUND_NOTE

    def _compacts_more(self) -> bool:
        old, new = self._before.config, self._after.config
        is_sooner = any(float(new[k]) < float(old[k]) for k in _COMPACTION_DELAYS if k in old)
        is_sooner |= bool(self._limits())  # a lower retention closes the active segment sooner
        if old.get(IMPORT_SOURCE) and not new.get(IMPORT_SOURCE):  # an import pauses the size limit
            is_sooner |= "retention.bytes" in lowered_limits({}, new)
        return self._starts("compact") or ("compact" in new["cleanup.policy"] and is_sooner)

    def _limits(self) -> dict[str, int]:
        # A topic that was only compacted has had no limits so far, whatever its settings said.
        return lowered_limits(
            {} if self._starts("delete") else self._before.config, self._after.config
        )

    def _starts(self, policy: str) -> bool:
        old = self._before.config.get("cleanup.policy", "delete")
        return policy not in old and policy in self._after.config["cleanup.policy"]

    def _ends_tiering(self) -> bool:
        return is_tiered(self._before.config) and not is_tiered(self._after.config)


def raise_all(dry_run: DryRun, factor: int) -> Iterator[str]:
    """Describe `topic alter --all`."""
    lines = []
    for name in [GROUPS_TOPIC, SITE_TOPIC, *dry_run.admin.list_topics()]:
        try:
            topic = dry_run.admin.describe_topic(name)
        except UnknownTopic:
            continue  # an internal topic that has not been needed yet, or a deleted one
        if topic.replication_factor < factor:
            lines.append(_factor_change(topic, factor))
    if lines:
        _check_brokers(dry_run, factor)
    yield dry_run.cluster()
    yield from lines or [f"every topic that you may see has at least {counted(factor, 'replica')}"]
    yield "no record would be deleted"


def _altered(topic: TopicInfo, changes: Mapping[str, str | None]) -> TopicInfo:
    if changes:
        check_not_internal(topic.name)
    current = {name: topic.config[name] for name in topic.overrides}
    factor = topic.replication_factor
    values = check_alteration(current, normalize(changes), replication_factor=factor).values
    if "min.insync.replicas" in changes:
        check_min_insync(values, factor)
    return replace(topic, config=values)


def _check_brokers(dry_run: DryRun, factor: int) -> None:
    brokers = len(dry_run.admin.describe_cluster().brokers)
    if factor > brokers:
        raise InvalidReplicationFactor(
            f"replication factor {factor} needs {factor} brokers, but the cluster has {brokers}",
            hint="start more brokers, or choose a lower factor",
        )


def _factor_change(topic: TopicInfo, factor: int) -> str:
    old = topic.replication_factor
    return f"would change the replication factor of {topic.name} from {old} to {factor}"
