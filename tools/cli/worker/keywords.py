"""Build a worker from the keywords of `run_worker`, with the command's own defaults and checks."""

from typing import Any

import click

from ringlog.client.errors import InvalidArgument
from ringlog.tools.cli.worker.command import build_worker, check_options, command
from ringlog.tools.cli.worker.running import Worker

_OPTIONS = (
    "output",
    "batch",
    "concurrency",
    "mode",
    "max_attempts",
    "max_processing",
    "retry_order",
    "value_format",
    "schema_registry",
)
_DELAY_OPTIONS = (
    "batch_wait",
    "retry_backoff",
    "retry_backoff_max",
    "pause_on",
    "pause_on_outage",
    "max_pause",
    "rate",
    "priority",
    "release",
)
"""Accepted, so that a test can have the options of production, and ignored."""
_NO_DELAYS = {"batch_wait": 0, "retry_backoff": 0, "max_pause": 0, "pause_on": ()}


def worker_without_delays(given: dict[str, object], unchecked: dict[str, object]) -> Worker:
    """Return the worker for a test's options. `unchecked` has those that may be objects."""
    known = (*_OPTIONS, *_DELAY_OPTIONS)
    if unknown := sorted(given.keys() - known):
        raise InvalidArgument(
            f"run_worker has no option {unknown[0]!r}",
            hint=f"valid options: topic, group, lifespan, {', '.join(known)}",
        )
    options: dict[str, Any] = {
        str(one.name): one.to_info_dict()["default"] for one in command.params
    }
    options |= {"priority": ()}
    for one in command.params:
        if one.name in _OPTIONS and (value := given.get(one.name)) is not None:
            try:
                options[one.name] = one.type.convert(str(value), one, None)
            except click.BadParameter as error:
                raise InvalidArgument(f"invalid {one.name}: {error.message}") from None
    check_options(options)
    return build_worker(options | unchecked | _NO_DELAYS | {"until_end": True})
