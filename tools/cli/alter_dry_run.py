"""What `ringlog topic alter` would change and delete."""

from collections.abc import Iterator, Mapping
from contextlib import suppress

from ringlog.client import Admin
from ringlog.client.errors import (
    InvalidReplicationFactor,
    InvalidRequest,
    RinglogError,
    UnknownTopic,
)
from ringlog.client.protocol.groups import GROUPS_TOPIC
from ringlog.client.protocol.mirror import SITE_TOPIC
from ringlog.client.runtime.units import with_unit
from ringlog.client.topic_info import AlterPreview, TopicInfo
from ringlog.registry.history import is_tiered
from ringlog.tools.cli.counts import records_in
from ringlog.tools.cli.dry_runs import DryRun, Note
from ringlog.tools.cli.output import counted, say

BOUND_NOTE = Note(
    "the counts are upper bounds: retention deletes whole segments, backfilled records are deleted "
    "later, and a size limit or compaction counts all records of a partition"
)


def alter_and_estimate(
    admin: Admin, name: str, changes: Mapping[str, str | None], *, accept_loss: bool
) -> None:
    """Change a topic's settings, and say what that deletes. The estimate never fails the change."""
    notice: list[str] = []
    with suppress(RinglogError):  # the change reports an invalid setting or a missing right
        preview = admin.preview_alter(name, changes)
        if preview.rules and (total := records_in(admin.describe_topic(name))):
            notice = _notice(preview, total)
    admin.alter_topic(name, changes, accept_loss=accept_loss)
    say(f"altered {name}")
    for line in notice:
        say(line)


def _notice(preview: AlterPreview, total: int) -> list[str]:
    text = f"the change will delete up to about {preview.records:,} of {counted(total, 'record')}"
    text += f" ({preview.size_bytes / 1e6:,.1f} MB)"
    if preview.records and is_tiered(preview.config):
        text += ", also from the object store; to free only the disks, lower local.retention.*"
    return [text, BOUND_NOTE] if preview.records else [text]


class Alteration:
    """A change of one topic's settings or replication factor."""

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
        self._preview = dry_run.admin.preview_alter(name, changes) if changes else None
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
        return bool(self._preview and self._preview.rules) or is_fewer

    def lines(self) -> Iterator[str]:
        """Describe the change."""
        before, preview = self._before, self._preview
        after = preview.config if preview else before.config
        yield self._dry_run.cluster()
        for name in self._changes:
            old = with_unit(name, before.config.get(name, "its default"))
            new = with_unit(name, after.get(name, "its default"))
            if old == new:
                yield f"{name} of {before.name} would stay {old}"
            else:
                yield f"would change {name} of {before.name} from {old} to {new}"
        if self._factor != before.replication_factor:
            yield _factor_change(before, self._factor)
        if not (preview and preview.rules):
            yield "no record would be deleted"
            return
        yield from map(Note, preview.rules)
        total = counted(records_in(before) or 0, "record")
        yield f"would delete up to about {preview.records} of {total}"
        yield from self._dry_run.consequences(
            before, preview.cuts, preview.losses, preview.later_losses
        )
        if preview.size_bytes:
            yield Note(f"retention would delete about the oldest {preview.size_bytes:,} bytes")
        if any(preview.losses.values()):
            yield Note("the change needs --accept-loss")
        yield BOUND_NOTE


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
