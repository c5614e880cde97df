"""Operations with several requests, run against a fake client."""

from collections.abc import Sequence

import pytest

from ringlog.client.errors import UnknownTopic
from ringlog.client.network.engine import RequestSpec
from ringlog.client.network.operations import SendRequests, Steps, run, send_request
from ringlog.client.network.requests import ANY_BROKER, AT_CONTROLLER, Response
from ringlog.client.protocol.messages import Done, MetadataRequest

BODY = MetadataRequest([])


class FakeClient:
    """A fake client that records its requests and numbers each response in its address."""

    def __init__(self) -> None:
        self.asked: list[tuple[list[RequestSpec], int, bool]] = []

    def call_all(
        self, requests: Sequence[RequestSpec], *, timeout_ms: int, retry: bool = True
    ) -> list[Response]:
        self.asked.append((list(requests), timeout_ms, retry))
        return [Response(Done(), address=str(place)) for place in range(len(requests))]


def three_steps() -> Steps[list[str]]:
    first = yield from send_request(ANY_BROKER, BODY, timeout_ms=5)
    both = yield SendRequests([(ANY_BROKER, BODY), (AT_CONTROLLER, BODY)], 7, retry=False)
    return [first.address, *(one.address for one in both)]


def test_responses_match_the_request_order() -> None:
    reported = FakeClient()
    assert run(reported, None, three_steps()) == ["0", "0", "1"]
    assert reported.asked == [
        ([(ANY_BROKER, BODY)], 5, True),
        ([(ANY_BROKER, BODY), (AT_CONTROLLER, BODY)], 7, False),
    ]


def test_operation_without_requests_sends_nothing() -> None:
    def nothing() -> Steps[int]:
        yield from ()
        return 3

    reported = FakeClient()
    assert run(reported, None, nothing()) == 3
    assert reported.asked == []


def test_error_propagates_from_the_operation() -> None:
    def fails() -> Steps[None]:
        yield from send_request(ANY_BROKER, BODY, timeout_ms=5)
        raise UnknownTopic("no t")

    with pytest.raises(UnknownTopic):
        run(FakeClient(), None, fails())
