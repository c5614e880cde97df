"""The topics that a topic was restored or imported from. The field names are a stored format.

A copy has a UUID of its own. With its ancestors, whatever has stored an offset together with the
UUID of the original can recognise the copy, and tell whether the copy has that offset.
"""

from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from ringlog.client.protocol.mirror import Promotion
from ringlog.client.protocol.promotions import shortened

IMPORT_ANCESTORS = "import.ancestors"
"""The topic setting with a JSON list of ancestors, oldest first."""
MAX_SETTING_LENGTH = 200_000
SAVED_OFFSETS = ".offsets."
"""The offsets of a queue's named reader are in the topic `<queue>.offsets.<name>`."""


class Ancestor(msgspec.Struct, frozen=True, omit_defaults=True):
    """A topic that was copied."""

    ids: tuple[str, ...]
    """Its UUID in hex and, if it was mirrored, that of its origin."""
    promotions: tuple[Promotion, ...] = ()
    ends: tuple[int, ...] = ()
    """The offset up to which each partition was copied."""
    gap: int = 0
    """The number of offsets that a restore left unused after each of `ends`."""

    def end_of(self, partition: int) -> int:
        """Return a partition's end offset, or 0 if it was not copied."""
        return self.ends[partition] if partition < len(self.ends) else 0


def ancestors_of(config: Mapping[str, str]) -> tuple[Ancestor, ...]:
    """Return the ancestors in a topic's settings. Raises ValueError."""
    text = config.get(IMPORT_ANCESTORS) or "[]"
    if len(text) > MAX_SETTING_LENGTH:
        raise ValueError(f"it has more than {MAX_SETTING_LENGTH} characters")
    try:
        return msgspec.json.decode(text, type=tuple[Ancestor, ...])
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from None


def ancestors_setting(ancestors: Sequence[Ancestor]) -> str:
    """Return the stored form of as many of the latest ancestors as fit."""
    short = [replace(one, promotions=shortened(one.promotions, kept=0)) for one in ancestors]
    while len(text := msgspec.json.encode(short).decode()) > MAX_SETTING_LENGTH:
        del short[0]
    return text
