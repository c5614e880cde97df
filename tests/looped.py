"""A decorator that runs a coroutine test in its own event loop."""

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import ParamSpec

P = ParamSpec("P")


def looped(test: Callable[P, Coroutine[object, object, None]]) -> Callable[P, None]:
    """Run `test` in a new event loop. Fail if it leaks a task or the loop reports an error."""

    async def watched(*args: P.args, **kwargs: P.kwargs) -> None:
        errors: list[dict[str, object]] = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context))
        await test(*args, **kwargs)
        for _ in range(3):
            # Cancelled tasks need a few iterations to finish.
            await asyncio.sleep(0)
        left = asyncio.all_tasks() - {asyncio.current_task()}
        assert not left, f"left behind: {left}"
        assert not errors, f"the loop reports {errors}"

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(watched(*args, **kwargs))

    return run
