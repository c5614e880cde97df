"""The body of a CONFIGURATION entry: who votes and who learns.

Owns its bytes, because a log-start move writes the configuration at its new base into
`start-state`. Must not know what a configuration is good for.

    | format 1 | JSON list of two lists, sorted: directory UUIDs of the voters, of the learners |
    | format 2 | the same, and the generation of the assignment that asked for them |

Invariants:
    VO1 Equal sets of members of one generation have equal bodies.
    VO2 Whatever bytes come, decoding raises `WrongDirectory` or nothing.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from ringlog.storage.errors import WrongDirectory
from ringlog.storage.types import Buffer

VOTERS_FORMAT: Final = 2
FORMATS: Final = (1, VOTERS_FORMAT)


class Members(NamedTuple):
    """Directory UUIDs of the replicas of a partition, sorted."""

    voters: tuple[str, ...]
    learners: tuple[str, ...] = ()
    generation: int = 0
    """Of the assignment that asked for them; 0: the first, or not known."""


def encode_voters(
    voters: Iterable[str], learners: Iterable[str] = (), generation: int = 0
) -> bytes:
    """Return the body of a CONFIGURATION entry."""
    members = (sorted(voters), sorted(learners), generation)
    return bytes([VOTERS_FORMAT]) + msgspec.json.encode(members)


def decode_voters(body: Buffer) -> Members:
    """Return the members that a CONFIGURATION entry names. Raises WrongDirectory."""
    if not body or body[0] not in FORMATS:
        raise WrongDirectory(
            f"a configuration has format {body[0] if body else 'none'}; this version reads up "
            f"to {VOTERS_FORMAT}",
            hint="start the version of ringlog that wrote this data directory, or a newer one",
        )
    try:
        return msgspec.json.decode(bytes(body[1:]), type=Members)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise WrongDirectory(
            f"a configuration does not decode: {error}",
            hint="start the version of ringlog that wrote this data directory, or a newer one",
        ) from error
