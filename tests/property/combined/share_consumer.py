"""A Kafka share consumer that reads one partition to its end."""

from contextlib import ExitStack

from ringlog.storage.records.batch import iter_batches
from ringlog.storage.records.codec import decode_records
from tests.features.kafka import share
from tests.features.kafka.members import await_coordinator
from tests.fixtures.waiting import until
from tests.property.combined.system import TOPIC

SHARE_GROUP = "s"
GAP = 0


def _records_in(response):
    """Return the records of a response by offset, including those that were not acquired."""
    return {
        record.offset: record
        for topic in response.responses
        for row in topic.partitions
        for position, _ in iter_batches(row.records)
        for record in decode_records(row.records, position)
    }


def read_shared(system, partition, end, releases, restarts):
    """Return the accepted records, sorted by offset.

    With `releases`, every third record is released once. With `restarts`, the broker crashes while
    the member holds its first records.
    """
    accepted = []
    released = set()

    def connect():
        wire = stack.enter_context(system.broker.wire())
        await_coordinator(wire, SHARE_GROUP)
        return wire

    def work():
        nonlocal restarts
        member.heartbeat()
        acquired = member.fetch()
        records = _records_in(member.response)
        if acquired and restarts:
            restarts = False
            system.restart(is_clean=False)
            member.wire = connect()
            member.epoch = 0
            member.fetch(max_records=0)
        for offset, count in acquired:
            assert count == 1 + (offset in released), f"delivery {count} of offset {offset}"
            if offset not in records:
                kind = GAP
            elif releases and count == 1 and offset % 3 == 0:
                kind = share.RELEASE
                released.add(offset)
            else:
                kind = share.ACCEPT
                accepted.append(records[offset])
            assert not member.ack(offset, kind=kind)
        return share.start_offset(member.wire, SHARE_GROUP, partition) == end

    with ExitStack() as stack:
        wire = connect()
        share.configure(wire, SHARE_GROUP)
        system.admin.alter_group(SHARE_GROUP, retry_backoff_ms=0)
        member = share.ShareMember(wire, SHARE_GROUP, TOPIC, partition)
        until(work, lambda: member.response)
        member.leave()
    return sorted(accepted, key=lambda one: one.offset)
