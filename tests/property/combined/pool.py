"""Native members of a shared group, whose small leases cut the batches."""

from contextlib import ExitStack
from random import Random

from tests.fixtures.waiting import until
from tests.property.combined.system import TOPIC


def read_in_pool(system, group, ends, salt):
    """Return the acked records by partition and offset. Some fail once, so members rewind."""
    acked = []

    def work():
        for size, member in enumerate(members, 1):
            for record in member.poll(0.01, max_records=size):
                fails = Random(f"{salt} {record.partition} {record.offset}").random() < 0.4
                if fails and record.attempt == 1:
                    member.nack(record)
                elif member.ack(record):
                    acked.append(record)
        if not all(member.assignment for member in members):
            return False
        return [one.committed for one in system.admin.describe_group(group).partitions] == ends

    with ExitStack() as stack:
        settings = {"group_id": group, "group_mode": "shared", "on_lost": id}
        members = [stack.enter_context(system.consumer(TOPIC, **settings)) for _ in range(2)]
        until(work, lambda: system.admin.describe_group(group))
    return sorted(acked, key=lambda one: (one.partition, one.offset))
