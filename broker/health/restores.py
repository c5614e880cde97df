"""Reports the topics that a restore has not finished.

A running restore reports to the controller every `RESTORE_REPORT_MS`. Without that, one that was
killed would look the same as one that waits for a slow store.
"""

from collections.abc import Iterator

from ringlog.broker.cluster.context import Context
from ringlog.client.errors import some_of
from ringlog.client.protocol.backup import RESTORE_REPORT_MS
from ringlog.client.protocol.health import Problem, problem
from ringlog.client.protocol.mirror import is_being_restored

SILENCE_MS = 10 * RESTORE_REPORT_MS

_REMEDY = (
    "run the same ringlog restore again to finish it; to abandon it, delete these partial copies "
    "with ringlog topic delete"
)


def restore_problems(context: Context) -> Iterator[Problem]:
    """On the controller, yield one problem for all such topics."""
    if context.registry.membership().controller_id != context.broker_id:
        return
    topics = context.registry.view().topics.values()
    names = sorted(topic.name for topic in topics if is_being_restored(topic.config))
    if not names:
        return
    closed = f"producers and groups wait for {some_of(names)}"
    heard_ms = context.backup.restore_heard_ms
    if heard_ms is not None and context.runtime.monotonic_ms() - heard_ms < SILENCE_MS:
        text = f"a restore has not finished, and {closed}; if it has stopped, {_REMEDY}"
        yield problem("restore_running", text)
    else:
        yield problem("restore_stopped", f"a restore has stopped, and {closed}; {_REMEDY}")
