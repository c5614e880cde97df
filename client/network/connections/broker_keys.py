"""Chooses the broker key for each connection attempt, and explains a failed handshake.

ZeroMQ usually reports no reason when one side uses keys and the other does not, or when the broker
has another key. After such a failure, the next probe therefore reads the broker's greeting, which
says whether it encrypts. A client tries the keys that it trusts in turn, and never connects without
encryption unless its key file lists `plaintext`.

The key file is read again for each attempt, so it can be replaced while the client runs.
"""

from collections import Counter
from contextlib import suppress
from typing import NamedTuple

from ringlog.client.errors import InvalidArgument
from ringlog.client.network.connections.connection import NEEDS_KEY, NOT_ENCRYPTED, UNTRUSTED_BROKER
from ringlog.client.runtime.credentials import PLAINTEXT, Credentials


class Choice(NamedTuple):
    """The socket options for an attempt, or the reason why it cannot succeed."""

    options: list[tuple[int, bytes]]
    refusal: str = ""


class BrokerKeys:
    """One client's knowledge of which address has which key."""

    def __init__(self, credentials: Credentials | None) -> None:
        self._credentials = credentials
        self._keys: dict[str, str] = {}
        """The key of the latest attempt at each address."""
        self._failures: Counter[str] = Counter()
        """The number of consecutive failed handshakes at each address."""
        self._all_tried: set[str] = set()
        """The addresses that encrypt, and at which every trusted key has had its turn."""

    def has_failed(self, address: str) -> bool:
        """Return True if the last handshake failed without a reason."""
        return address in self._failures

    def choose(self, address: str, *, is_encrypted: bool | None) -> Choice:
        """Choose a key. `is_encrypted` is what the broker's greeting said, or None if unknown."""
        if self._credentials is None:
            return Choice([], NEEDS_KEY if is_encrypted else "")
        if self._credentials.path:
            with suppress(InvalidArgument):  # keep the last good contents
                self._credentials = Credentials.load(self._credentials.path)
        trusted = self._credentials.broker_keys
        keys = [key for key in trusted if is_encrypted in {None, key != PLAINTEXT}]
        if not keys:
            return Choice([], UNTRUSTED_BROKER if is_encrypted else NOT_ENCRYPTED)
        key = self._keys.get(address)
        if key not in keys:
            key = min(keys, key=lambda one: one == PLAINTEXT)
        elif self.has_failed(address):
            key = keys[(keys.index(key) + 1) % len(keys)]
        self._keys[address] = key
        if is_encrypted and self._failures[address] >= len(keys):
            self._all_tried.add(address)
        else:
            self._all_tried.discard(address)
        return Choice(self._credentials.client_options(key))

    def on_handshake_failed(self, address: str, reason: str) -> str:
        """Record a handshake that failed for an unknown cause, and return the best reason."""
        self._failures[address] += 1
        return UNTRUSTED_BROKER if address in self._all_tried else reason

    def on_key_matched(self, address: str) -> None:
        """Record that the broker answered under the chosen key, which the next attempt reuses."""
        self._failures.pop(address, None)
