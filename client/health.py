"""What a client says of itself.

Owns the shape of it, and the judgement over the partitions of a consumer; `producer_health` judges
a producer. Must not know threads or requests.

Invariants:
    HE1 `ok` is said only when no partition is in trouble, and no answer is late.
    HE2 A late answer whose bytes are seen arriving is put down to the link, not to the broker.
    HE3 Trouble that passes by itself is not told of a paused partition: nobody asks if it has.
"""

from typing import NamedTuple

from ringlog._moved import forward_attributes
from ringlog.storage.types import TopicPartition

__getattr__ = forward_attributes(__name__)


class Health(NamedTuple):
    """`state`: ok, waiting (gets on by itself) or stuck (somebody has to act)."""

    state: str
    since_ms: int
    """Milliseconds since 1970. With `ok`: when the last record was handed out, or acknowledged;
    else since when it does not get on."""
    why: str
    hint: str
    halted: tuple[TopicPartition, ...] = ()
    """Partitions that somebody has to act on, all that was read of them handed out."""


def dated(health: Health, now_ms: int, wall_ms: int) -> Health:
    """The same, its time in milliseconds since 1970 and no longer of the monotonic clock."""
    return health._replace(since_ms=wall_ms - (now_ms - health.since_ms))
