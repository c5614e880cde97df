"""Asks the other brokers where their registry is, while this broker's seems to be lost.

From one broker, a wrong `--zookeeper` looks exactly like a wiped or restored ZooKeeper. But
republishing there would give the cluster a second registry, and a second controller.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.routing import Routing
from ringlog.broker.config.endpoint import parse_zookeeper
from ringlog.broker.peers.gossip import Gossip, Link
from ringlog.client.network.requests import AtBroker, Response
from ringlog.client.protocol.cluster import DescribeClusterRequest, DescribeClusterResponse
from ringlog.registry.errors import RegistryRefused
from ringlog.storage.shell import quote

_log = logging.getLogger(__name__)

ASK_TIMEOUT_MS: Final = 2_000
POLL_MS: Final = 2_000
RETRY_MS: Final = 200

type Answers = dict[int, DescribeClusterResponse | None]
"""Each other broker's status, or None if it has not answered."""


class PeerRegistries:
    """Compares this broker's ZooKeeper address with its peers'. Runs on the reactor thread."""

    def __init__(self, context: Context, routing: Routing, gossip: Gossip) -> None:
        self._context = context
        self._runtime = context.runtime
        self._routing = routing
        self._gossip = gossip
        self._is_polling = False
        self._is_stopped = False

    def follow(self) -> None:
        """Keep `Routing.wrong_address` up to date for as long as the registry is lost."""
        if not self._is_polling:
            self._poll()

    def stop(self) -> None:
        """Stop asking."""
        self._is_stopped = True

    def check_republish(
        self, wait_ms: int, on_done: Callable[[RegistryRefused | None], None]
    ) -> None:
        """Pass `on_done` the reason why this broker must not republish, or None if it may."""
        members = self._context.registry.membership()
        if not members.is_lost or members.has_diverged:
            on_done(None)  # the registry itself refuses, and knows the reason
            return
        deadline_ms = self._runtime.monotonic_ms() + wait_ms

        def decide(answers: Answers) -> None:
            refusal = self._wrong_address(answers) or self._doubt(answers)
            # After a real loss, a peer can still claim its registry until its session has expired,
            # and may spell the same ensemble differently. So only a claim that lasts counts.
            if refusal is not None and self._runtime.monotonic_ms() < deadline_ms:
                retry_ms = self._runtime.monotonic_ms() + RETRY_MS
                self._runtime.call_at(retry_ms, partial(self._ask, decide))
            else:
                on_done(refusal)

        self._ask(decide)

    def _poll(self) -> None:
        self._is_polling = self._context.registry.membership().is_lost and not self._is_stopped
        if self._is_polling:
            self._ask(self._on_polled)
        else:
            self._routing.wrong_address = None

    def _on_polled(self, answers: Answers) -> None:
        found = self._wrong_address(answers)
        if found is not None and str(found) != str(self._routing.wrong_address):
            _log.error("%s; %s", found, found.hint)
        self._routing.wrong_address = found
        self._runtime.call_at(self._runtime.monotonic_ms() + POLL_MS, self._poll)

    def _ask(self, on_done: Callable[[Answers], None]) -> None:
        peers = self._routing.known_brokers.keys() - {self._context.broker_id}
        answers: Answers = {}

        def answered(broker_id: int, response: Response) -> None:
            body = response.body
            answers[broker_id] = body if isinstance(body, DescribeClusterResponse) else None
            if len(answers) == len(peers):
                on_done(dict(sorted(answers.items())))

        for broker_id in peers:
            self._context.internal_client.request(
                AtBroker(broker_id),
                DescribeClusterRequest(),
                timeout_ms=ASK_TIMEOUT_MS,
                on_done=partial(answered, broker_id),
            )
        if not peers:
            on_done(answers)

    def _wrong_address(self, answers: Answers) -> RegistryRefused | None:
        """Return an error that names both addresses, if a peer has a registry at another."""
        own = self._context.config.zookeeper
        elsewhere = [
            status
            for status in answers.values()
            if status is not None
            and _place(status.registry) != _place(own)
            # A peer whose ZooKeeper is only down will return to its registry.
            and (status.registry_connected or status.registry_is_lost is False)
        ]
        if not elsewhere:
            return None
        peer = max(elsewhere, key=lambda status: status.registry_connected)
        return RegistryRefused(
            f"this broker looks for the registry at {own}, but broker {peer.broker_id} has it at "
            f"{peer.registry}",
            hint=f"restart this broker with --zookeeper {quote(peer.registry)}; if the registry is "
            "to move, first restart every broker with the new address",
        )

    def _doubt(self, answers: Answers) -> RegistryRefused | None:
        """Return an error if a running peer may still have a registry at the same address."""
        for broker_id, status in answers.items():
            broker = self._routing.known_brokers.get(broker_id)
            may_run = broker is not None and self._gossip.link(broker) is not Link.BROKEN
            if status is None and may_run:
                return RegistryRefused(
                    f"broker {broker_id} has not said whether it still has a registry",
                    hint="run the command again, or stop that broker",
                )
            if status is not None and status.registry_connected:
                return RegistryRefused(
                    f"broker {broker_id} still uses a registry at {status.registry}",
                    hint="check that this address leads to the same ensemble from both hosts",
                )
        return None


def _place(connection_string: str) -> object:
    """Return a value that is equal for connection strings which differ only in their order."""
    address = parse_zookeeper(connection_string)
    return frozenset(address.servers), address.chroot
