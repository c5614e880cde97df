"""Serves the clients that have `standby_servers` only while this site is the primary.

Such a client says so in its handshake, whose response tells it the site's role and epoch. Every
later request on the connection is checked against the current site record, whatever its topic:

- If the epoch has changed or the site has become a standby, the request gets `MIRROR_CONFLICT`, and
  the client connects again. It therefore always knows the epoch of the records that it has read.
- Otherwise a standby responds with `READ_ONLY`, and a site that is switching with `BUSY`.

A fetch is checked again before its response, because it can wait through a whole switch.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.site import site_in
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.broker.runtime.observed_reply import ObservedReply
from ringlog.client.errors import BrokerError, Busy, MirrorConflict, ReadOnly
from ringlog.client.protocol.groups import AcquireRequest
from ringlog.client.protocol.messages import ApiKey, FetchRequest, Message, VersionsRequest
from ringlog.client.protocol.mirror import Site
from ringlog.registry.model import RegistryState
from ringlog.storage.types import Buffer

_FIRST_SWEEP = 64
"""The number of connections at which the closed ones are first removed."""


class FollowingClients:
    """Remembers what each following client was told about this site. Reactor thread only."""

    def __init__(self, context: Context, is_connected: Callable[[bytes], bool]) -> None:
        self._context = context
        self._is_connected = is_connected
        self._told: dict[bytes, tuple[int, bool]] = {}
        self._sweep_at = _FIRST_SWEEP
        self._view: RegistryState | None = None
        self._site: Site | None = None

    def guard(self, handlers: Mapping[ApiKey, Handler]) -> dict[ApiKey, Handler]:
        """Return `handlers`, changed so that they apply the checks."""
        return {key: partial(self._handle, handler) for key, handler in handlers.items()}

    def _handle(
        self,
        handler: Handler,
        request: Message,
        frames: list[memoryview],
        reply: Reply,
        now_ms: int,
    ) -> None:
        if isinstance(request, VersionsRequest):
            if request.follows_primary:
                self._remember(reply.sender)
        elif (told := self._told.get(reply.sender)) is not None:
            if (error := self._refusal(told)) is not None:
                raise error
            if isinstance(request, FetchRequest | AcquireRequest):
                reply = _CheckedReply(reply, partial(self._refusal, told))
        handler(request, frames, reply, now_ms)

    def _current_site(self) -> Site | None:
        view = self._context.registry.view()
        if view is not self._view:
            self._site = site_in(view)
            self._view = view
        return self._site

    def _remember(self, peer: bytes) -> None:
        if len(self._told) >= self._sweep_at:
            self._told = {one: told for one, told in self._told.items() if self._is_connected(one)}
            self._sweep_at = max(_FIRST_SWEEP, 2 * len(self._told))
        self._told[peer] = _standing(self._current_site())

    def _refusal(self, told: tuple[int, bool]) -> BrokerError | None:
        site = self._current_site()
        if _standing(site) != told:
            return MirrorConflict("this site's role has changed", hint="connect again")
        if site is None or site.role == "primary":
            return None
        if site.role == "standby":
            return ReadOnly(
                f"this site is the standby of {site.peer_servers}",
                hint="check that the client can reach that site, or make this one the primary "
                "with ringlog mirror promote",
            )
        return Busy("the sites are switching roles", hint="see ringlog mirror status")


def _standing(site: Site | None) -> tuple[int, bool]:
    """Return a site's epoch and whether it is a standby. Pairing does not change a primary's."""
    return (1, False) if site is None else (site.epoch, site.role == "standby")


class _CheckedReply(ObservedReply):
    """Replaces a response with the error that `check` returns, if there is one."""

    def __init__(self, reply: Reply, check: Callable[[], BrokerError | None]) -> None:
        super().__init__(reply)
        self._check = check

    def send(self, body: Message, frames: Sequence[Buffer] = ()) -> None:
        if (error := self._check()) is None:
            super().send(body, frames)
        else:
            self.fail(error)
