"""An async method sees its caller's exception even when it runs in another task."""

import asyncio
import inspect
from unittest.mock import create_autospec

from ringlog.client.aio.consumer import captures_caller_exception
from ringlog.client.network import shutdown
from tests.fixtures.looped import looped


class Closing:
    def __init__(self) -> None:
        self.heard: list[BaseException | None] = []

    @captures_caller_exception
    async def close(self) -> None:
        self.heard.append(shutdown.current_exception())


@looped
async def test_exception_is_visible_in_a_new_task_but_not_to_later_calls() -> None:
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
async def test_mock_of_the_method_is_awaitable() -> None:
    mock = create_autospec(Closing, instance=True)
    await mock.close()
    mock.close.assert_awaited_once()
