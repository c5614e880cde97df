"""A closed client reuses one error object, whose traceback must not grow with each call."""

import traceback
from collections.abc import Callable

import pytest

from ringlog.client import BatchProducer
from ringlog.client.aio.io_loop import AsyncClient
from ringlog.client.errors import ClientClosed
from ringlog.client.network.engine import closed_error
from ringlog.client.network.io_thread import Client
from ringlog.client.runtime.config import ClientConfig
from tests.unit.client.scripted_broker import ScriptedBroker

CONFIG = ClientConfig(("127.0.0.1:1",))


def depth_of_refusal(call: Callable[[], object]) -> int:
    with pytest.raises(ClientClosed) as refused:
        call()
    return len(traceback.extract_tb(refused.tb))


def test_closed_client_keeps_no_frames_of_earlier_calls() -> None:
    client = Client(CONFIG)
    client.close()
    assert len({depth_of_refusal(lambda: client.post(print)) for _ in range(3)}) == 1


def test_closed_async_client_keeps_no_frames_of_earlier_calls() -> None:
    client = AsyncClient(CONFIG)
    client.end(closed_error())
    assert len({depth_of_refusal(lambda: client.post(print)) for _ in range(3)}) == 1


@pytest.mark.parametrize("is_during_send", [False, True])
def test_closed_producer_keeps_no_frames_of_earlier_sends(*, is_during_send: bool) -> None:
    """The frames would keep every rejected record alive."""
    with ScriptedBroker({"t": 1}) as broker, BatchProducer(broker.address) as producer:
        producer.send("t", b"x")
    producer._accumulator._is_busy = is_during_send  # as seen by a signal handler during a send
    assert len({depth_of_refusal(lambda: producer.send("t", b"x")) for _ in range(3)}) == 1
