"""Topics that clients ask for before anybody made them (`auto_create_topics`).

Owns where such a topic is created: here when this broker administers the cluster, else at the
broker that does, which hears of it over the peer mesh. Must not know requests.

Invariants:
    AC1 What another broker wishes for is created only with this broker's own `auto_create_topics`.
    AC2 Who asked for a topic that is not made hears that it was tried, and why.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from ringlog.broker.controller import Ended
from ringlog.broker.error_codes import broker_error
from ringlog.broker.handle_metadata import AUTO_CREATE_MS
from ringlog.broker.routing import Routing
from ringlog.broker.shell import Shell
from ringlog.client.errors import NotController, UnknownTopic, reworded
from ringlog.registry.registry import NOBODY

_log = logging.getLogger(__name__)

WISH_MS = AUTO_CREATE_MS - 100
"""Wishes get no answer. One counts as passed over just before whoever asked is answered."""

Create = Callable[[str, Ended, int], None]
"""(name, ended, now_ms): see `handle_topics.TopicHandlers.auto_create`."""


class Wishes(Protocol):
    """The way to the controller."""

    def wish(self, broker_id: int, names: Sequence[str]) -> bool:
        """Ask a broker to create topics; False: it cannot be told now."""


class AutoCreate:
    """One per broker, on the reactor thread."""

    def __init__(
        self, shell: Shell, routing: Routing, wishes: Wishes, create: Create, *, allowed: bool
    ) -> None:
        self._shell = shell
        self._routing = routing
        self._wishes = wishes
        self._create = create
        self._allowed = allowed

    def auto_create(
        self, names: list[str], on_failed: Callable[[str, Exception], None], now_ms: int
    ) -> None:
        """See that the topics are created; what is refused is told to `on_failed`."""
        error = self._routing.administration()
        if isinstance(error, NotController) and error.broker_id != NOBODY:
            self._wishes.wish(error.broker_id, names)
            passed_over = partial(_passed_over, names, error.broker_id, on_failed)
            self._shell.call_at(self._shell.monotonic_ms() + WISH_MS, passed_over)
            return
        for name in names:
            if error is not None:
                _told(name, on_failed)(None, error)
            else:
                self._create(name, _told(name, on_failed), now_ms)

    def on_wish(self, names: Sequence[str]) -> None:
        """Another broker was asked for these."""
        if not self._allowed:
            _log.info("auto_create_topics is off here: another broker's wish is passed over")
            return
        for name in names:
            self._create(name, _told(name, _note_refusal), self._shell.now_ms())


def _told(name: str, on_failed: Callable[[str, Exception], None]) -> Ended:
    def ended(_topic: object, error: Exception | None) -> None:
        if error is not None:
            about = f"topic {name!r} is to be made on first use (auto_create_topics)"
            on_failed(name, reworded(broker_error(error), about=about))

    return ended


def _passed_over(
    names: list[str], controller_id: int, on_failed: Callable[[str, Exception], None]
) -> None:
    """Of those that are there by now nobody hears this."""
    for name in names:
        error = UnknownTopic(
            f"broker {controller_id}, the controller, was asked and has not made it",
            hint=f"ringlog topic create {name} makes it, or says why not",
        )
        _told(name, on_failed)(None, error)


def _note_refusal(_name: str, error: Exception) -> None:
    _log.info("another broker's wish is refused: %s", error)
