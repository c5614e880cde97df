"""A member cannot save permits for a burst."""

from types import SimpleNamespace

from ringlog.client.group.joining.coordinator_client import CoordinatorClient
from ringlog.client.group.permits import Permits
from ringlog.client.network.requests import Response
from ringlog.client.protocol.groups import GroupSettings
from ringlog.client.protocol.rates import PermitResponse


def test_only_the_first_permit_of_a_response_can_be_used_late():
    settings = GroupSettings(rate="1000/s")
    member = SimpleNamespace(
        group_id="g", member_id="m", epoch=1, wait_ms=1_000, group_settings=settings
    )
    permits = Permits(CoordinatorClient(member, 1_000))
    assert not permits.ask(0, 20)
    requests = []
    permits.step(requests, 0)
    requests[0].on_response(Response(body=PermitResponse(20)), 1)
    assert permits.ask(5_000, 1)
    permits.on_started()
    assert not permits.ask(5_000, 1)
