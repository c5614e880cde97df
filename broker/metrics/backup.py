"""The metrics of the backup."""

from collections.abc import Iterator

from ringlog.broker.cluster.context import Context
from ringlog.broker.metrics.catalogue import Sample


def backup_samples(context: Context) -> Iterator[Sample | None]:
    """Yield the interval, and on the controller the age of the backup and the state of expiry."""
    if context.config.object_store or (context.backup.absence and not context.backup.may_be_off):
        yield Sample("backup_interval_seconds", context.config.backup_interval_ms / 1000)
        if complete_ms := context.backup.status.complete_ms:
            yield Sample("backup_age_seconds", abs(context.runtime.now_ms() - complete_ms) / 1000)
        is_suspended = bool(context.backup.sharing or context.backup.expiry_error)
        yield Sample("backup_expiry_suspended", int(is_suspended))
