"""Let a worker repeat a failed call at once, without asking the coordinator.

Under key order, a retry through the coordinator takes back the key's later records, and fetches
them again. With many bad records, that costs far more than all the calls. So if the policy would
retry without a delay anyway (see `client.group.redelivery.futility`), the worker keeps the key and
makes the next attempt itself. Only the last failure is reported, with its attempt.

If the member dies in between, the coordinator does not know of those attempts, and the record gets
them again.

A run whose acks wait for its sends does not do this. There an older record of the key can still
fail, and only the coordinator's retry puts this one behind it.
"""

from msgspec import structs

from ringlog.client.consumer.group_operations import Group
from ringlog.client.consumer.poller import Poller
from ringlog.client.group.failures.causes import Cause, diagnose
from ringlog.client.group.failures.policy import FailedCall, Source, is_last_attempt, may_hurry
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.record import Record

TIME_LIMIT_PARTS = 10
"""The attempts share one time limit, so another begins only in the first of so many parts."""
_IMMUTABLE = frozenset({str, bytes, int, float, bool, type(None)})


def next_attempt(group: Group, poller: Poller, record: Record, error: object) -> Record | None:
    """Return the record for the worker's next call, or None if the failure must be reported."""
    core = group.core
    cause, response = diagnose(error, core.failures.policy.pause_on)
    settings = core.member.group_settings
    if cause is not Cause.BAD_DATA or is_last_attempt(record, settings):
        return None
    call = FailedCall([record], Source.HANDLER, cause, "", response=response)
    # The handler may have changed the key or the value. Only the polling thread may run the
    # application's deserializer, because it is watched there.
    must_decode = poller.deserializes and not {type(record.key), type(record.value)} <= _IMMUTABLE
    if (must_decode and poller.runs_application_code) or not may_hurry(call, settings):
        return None
    if core.held_acks.is_used:
        return None
    with group.changed:
        since_ms = monotonic_ms() - core.max_processing_ms // TIME_LIMIT_PARTS
        is_quick = all(job.since_ms > since_ms for job in core.backlog.prefetched.in_progress)
        found = core.in_flight.find_open(record)
        if found is None or core.failures.is_paused or not is_quick:
            return None
        if not core.is_retry_futile(call, is_last=False):
            return None
        if must_decode:
            core.in_flight.keep_stored(is_kept=True)  # from the next records on
        stored = core.in_flight.stored_record(record)
        block, _ = found
        key_queues = core.partitions[block.partition].redeliveries.key_queues
    fresh = [record]
    if must_decode:
        fresh = (stored and poller.decode_again([stored])) or []
    if not fresh:
        return None
    key_queues.retries_in_place = True
    block.retried[record.offset] = record.attempt + 1
    return structs.replace(fresh[0], attempt=record.attempt + 1)
