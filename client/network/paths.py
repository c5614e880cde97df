"""How a broker's own client reaches the brokers. Other clients use the advertised addresses."""

from collections.abc import Mapping
from typing import NamedTuple

NOT_RELAYED = -1


class Paths(NamedTuple):
    """The addresses to use, and the ways around broken links."""

    addresses: Mapping[int, str] = {}
    """The address of each broker, by id. It replaces the advertised one."""
    cut_off: frozenset[int] = frozenset()
    """The brokers to which there is no link. Empty if there are no `relays`."""
    relays: tuple[int, ...] = ()
    """The brokers that can be asked to pass a request on."""
