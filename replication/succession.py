"""The order in which a partition's voters succeed its leader.

The order differs between partitions, so that the leaderships of a broker that dies or stops are
spread over the others. All replicas of a partition compute the same order without a message. It
only decides who tries first, so safety does not depend on it.
"""

import math
import zlib
from collections.abc import Sequence

_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2


def spread_of(topic_uuid: bytes, partition: int) -> float:
    """Return a partition's number in [0, 1). Brokers of different releases must agree on it.

    Multiples of the golden ratio cover that range more evenly than hashes would, also if only
    every second or third partition is taken, as when one broker's share of a topic fails over.
    """
    return (zlib.crc32(topic_uuid) / 2**32 + partition * _GOLDEN_RATIO) % 1


def rotated(voters: Sequence[str], spread: float) -> list[str]:
    """Return `voters`, starting with the one at the fraction `spread` of the list."""
    first = int(spread * len(voters))
    return [*voters[first:], *voters[:first]]
