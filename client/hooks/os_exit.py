"""Wraps `os._exit`, which runs no exit hook, because task queues end their children with it."""

import functools
import operator
import os
import sys
from types import ModuleType
from typing import NoReturn

from ringlog.client.network import lost_records, shutdown

exit_now = os._exit
"""The `os._exit` that delivers nothing."""


@functools.cache
def install() -> None:
    """Wrap it for good, because the exit code must also report what a closed producer has lost."""
    global exit_now  # noqa: PLW0603 another library may have wrapped it since the import
    if (found := os._exit) is not _exit:  # two threads may get here
        exit_now = found
        os._exit = _exit
        for name, module in sys.modules.copy().items():  # after `from os import _exit`
            if name != os.name and issubclass(type(module), ModuleType):
                names = vars(ModuleType)["__dict__"].__get__(module)  # this loads no lazy module
                if names.get("_exit") is found:
                    names["_exit"] = _exit


def _exit(status: int) -> NoReturn:
    # Billiard also ends Celery's children in an orderly way with a failing code, such as 155.
    is_billiard = str(sys._getframemodulename(1)).startswith("billiard.")  # noqa: SLF001 documented
    if operator.index(status) != 0 and not is_billiard:
        exit_now(status)
    try:
        shutdown.close_senders()
    finally:  # whatever is raised, the caller must not go on
        try:
            status = lost_records.exit_code(status)
        finally:
            exit_now(status)
