"""A member that asks before it has heard of a restore gets nothing from the closed topic."""

from ringlog.broker.groups.reconciler import RETARGET_MS
from ringlog.client.protocol.groups import AcquireRequest, AcquireResponse
from ringlog.client.protocol.messages import ApiKey
from ringlog.client.protocol.mirror import RESTORE_ORIGIN
from tests.unit.broker.groups.group_broker import TOPIC, ScriptedMember, fill, group_broker


def test_a_shared_member_gets_no_lease_until_the_topic_opens():
    def leases():
        body = AcquireRequest(member.group_id, member.name, member.epoch, 10, 0)
        return bench.request(ApiKey.ACQUIRE, body, AcquireResponse).ranges

    bench, _, _ = group_broker(1)
    fill(bench, 3)
    member = ScriptedMember(bench, "m")
    member.join(group_mode="shared")
    bench.advance(RETARGET_MS)
    member.heartbeat()
    member.begin()
    bench.alter(TOPIC, import_source=RESTORE_ORIGIN + "1")
    bench.advance(1_000)
    assert not leases()
    bench.alter(TOPIC, import_source=None)
    bench.advance(1_000)
    assert leases()
