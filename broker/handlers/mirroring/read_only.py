"""Wraps the handlers that change topics, so that they respect this site's role in its pair.

Both listeners use these handlers. Produce checks the role itself, for each batch.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.client.protocol.messages import (
    ApiKey,
)

_TOPIC_FIELDS = {
    ApiKey.ALTER_TOPIC: "name",
    ApiKey.ADD_PARTITIONS: "name",
    ApiKey.DELETE_RECORDS: "topic",
    ApiKey.DELETE_TOPIC: "name",
}
"""The requests that change a topic, each with the field that names it."""


def guard_changes(handlers: Mapping[ApiKey, Handler], guard: SiteGuard) -> dict[ApiKey, Handler]:
    """Return `handlers`, changed so that they refuse to alter or trim a read-only topic."""

    def change_topic(
        key: ApiKey,
        request: Any,  # noqa: ANN401  any request in `_TOPIC_FIELDS`
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        if (version := getattr(request, "site_version", None)) is not None:
            guard.check_standby(version)
        elif key is not ApiKey.DELETE_TOPIC:  # an operator may delete a copy
            guard.check_write(getattr(request, _TOPIC_FIELDS[key]))
        handlers[key](request, frames, reply, now_ms)

    return {**handlers, **{key: partial(change_topic, key) for key in _TOPIC_FIELDS}}
