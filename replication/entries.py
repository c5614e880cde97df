"""Encoding of the control entry that moves the log start offset.

    LOG_START body, big-endian, sizes in bytes:  | format 1 | log start offset 8 |

The entry's CRC has already been checked, so a body that cannot be decoded is reported as a newer
format. A term-start entry has an empty body. Configuration entries are encoded in
`storage.state.voters`, because `start-state` also stores a configuration.
"""

import struct

from ringlog.storage.errors import WrongDirectory
from ringlog.storage.types import Offset

_LOG_START = struct.Struct(">Bq")
_FORMAT = 1


def encode_log_start(offset: Offset) -> bytes:
    """Return the body of a LOG_START entry that makes `offset` the first readable offset."""
    return _LOG_START.pack(_FORMAT, offset)


def decode_log_start(body: bytes) -> Offset:
    """Return the offset in a LOG_START body. Raise WrongDirectory for an unknown format."""
    if len(body) != _LOG_START.size or body[0] != _FORMAT:
        raise WrongDirectory(
            f"a log start entry has {len(body)} bytes of format {body[0] if body else 'none'}; "
            f"this version reads {_LOG_START.size} bytes of format {_FORMAT}",
            hint="start the version of ringlog that wrote this data directory, or a newer one",
        )
    return Offset(_LOG_START.unpack(body)[1])
