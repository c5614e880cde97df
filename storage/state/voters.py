"""The body of a CONFIGURATION control entry, which lists a partition's voters and learners.

The format is defined in the storage layer because a log start move copies the membership into
`start-state`. The body is one format byte followed by a JSON array:

    format 1    [voters, learners]
    format 2    [voters, learners, assignment generation]

Both lists hold sorted directory UUIDs, so equal memberships have equal bodies.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from ringlog.storage.errors import WrongDirectory
from ringlog.storage.types import Buffer

VOTERS_FORMAT: Final = 2
FORMATS: Final = (1, VOTERS_FORMAT)


class Members(NamedTuple):
    """The sorted directory UUIDs of a partition's voters and learners."""

    voters: tuple[str, ...]
    learners: tuple[str, ...] = ()
    generation: int = 0
    """Generation of the replica assignment that requested them, or 0 if initial or unknown."""


def encode_voters(
    voters: Iterable[str], learners: Iterable[str] = (), generation: int = 0
) -> bytes:
    """Encode the body of a CONFIGURATION entry."""
    members = (sorted(voters), sorted(learners), generation)
    return bytes([VOTERS_FORMAT]) + msgspec.json.encode(members)


def decode_voters(body: Buffer) -> Members:
    """Decode the body of a CONFIGURATION entry. Any invalid input raises WrongDirectory."""
    if not body or body[0] not in FORMATS:
        raise WrongDirectory(
            f"a configuration entry has format {body[0] if body else 'none'}; this "
            f"version supports up to {VOTERS_FORMAT}",
            hint="use the ringlog version that wrote this data directory, or a newer one",
        )
    try:
        return msgspec.json.decode(bytes(body[1:]), type=Members)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise WrongDirectory(
            f"a configuration entry cannot be decoded: {error}",
            hint="use the ringlog version that wrote this data directory, or a newer one",
        ) from error
