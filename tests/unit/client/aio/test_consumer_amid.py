"""A method hears of its caller's error in another task."""

import asyncio
import inspect
from unittest.mock import create_autospec

from ringlog.client.aio.consumer import knows_its_error
from ringlog.client.network import shutdown
from tests.looped import looped


class Closing:
    def __init__(self) -> None:
        self.heard: list[BaseException | None] = []

    @knows_its_error
    async def close(self) -> None:
        self.heard.append(shutdown.error_in_flight())


@looped
async def test_it_is_heard_of_in_a_task_of_its_own_and_by_no_later_call() -> None:
    closing, error = Closing(), LookupError()
    try:
        raise error
    except LookupError:
        assert inspect.iscoroutinefunction(closing.close)
        await asyncio.gather(closing.close())
        await closing.close()
    await closing.close()
    assert closing.heard == [error, error, None]


@looped
async def test_a_mock_of_it_is_awaited() -> None:
    mock = create_autospec(Closing, instance=True)
    await mock.close()
    mock.close.assert_awaited_once()
