"""The request and response types."""

import pytest

from ringlog.client.errors import Busy, InternalError
from ringlog.client.network.requests import ANY_BROKER, API_OF, Request, Response
from ringlog.client.protocol.messages import APIS, Done, InitProducerIdResponse, MetadataRequest


def test_every_request_type_has_an_api_key() -> None:
    assert {API_OF[api.request] for api in APIS.values()} == set(APIS)


def test_expect_returns_the_body_or_raises_the_error() -> None:
    assert Response(Done()).expect(Done) == Done()
    with pytest.raises(Busy):
        Response(error=Busy("later")).expect(Done)
    with pytest.raises(InternalError, match="InitProducerIdResponse"):
        Response(InitProducerIdResponse(1, 0), address="a:1").expect(Done)


def test_request_derives_its_api_key_from_the_body() -> None:
    request = Request(ANY_BROKER, MetadataRequest(), timeout_ms=5, on_done=lambda _a, _n: None)
    assert request.api.name == "METADATA"
    assert (request.sent, request.lost, request.done) == (False, False, False)
