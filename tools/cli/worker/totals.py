"""The last lines of `ringlog worker --until-end`."""

import logging
from typing import Any

from ringlog.client import Admin, AsyncConsumer, Consumer, RinglogError
from ringlog.client.runtime import skip_counts

log = logging.getLogger("ringlog.worker")


def log_totals(consumer: Consumer | AsyncConsumer | None, settings: dict[str, Any]) -> None:
    """Log what a closed consumer did. It is None if it never joined its group."""
    if consumer is None:
        log.warning("stopped before the end, without having joined the group")
        return
    totals = consumer.metrics()
    text = (
        f"this process acked {totals.records_acked} records, rejected {totals.records_rejected} "
        f"and had {totals.records_nacked} failed attempts"
    )
    skips = skip_counts.totals
    if skips.skipped:
        text += f"; it skipped {skips.skipped} records as already processed"
    if skips.skipped > 9 * skips.handled:
        log.warning(
            "the idempotent function skipped nearly everything; %s", skip_counts.REBUILD_HINT
        )
    if consumer.reached_end:
        log.info("reached the end: %s; %s", text, _dead_letters(settings))
    else:
        log.warning("stopped before the end: %s; run it again to continue", text)


def _dead_letters(settings: dict[str, Any]) -> str:
    """Ask the coordinator, because it decides which failed attempt is a record's last."""
    try:
        with Admin(settings["bootstrap_servers"], request_timeout_ms=5_000) as admin:
            group = admin.describe_group(settings["group_id"])
    except RinglogError as error:
        return f"the number of dead letters is unknown: {error.cause}"
    return f"the group has dead-lettered {sum(row.parked for row in group.partitions)} in all"
