"""Refuse, in the handshake, a client or a broker whose release is no longer a peer."""

import re
from typing import Final

from ringlog import __version__
from ringlog.client.errors import UnsupportedVersion

OLDEST_PEER: Final = (0, 11)


def check_release(version: str, peer: str) -> None:
    """Raise UnsupportedVersion if `version` names a release before `OLDEST_PEER`.

    `peer` is "client" or "broker". Text that is not a version number passes.
    """
    found = re.match(r"([0-9]{1,9})\.([0-9]{1,9})\.", version)
    if found and (int(found[1]), int(found[2])) < OLDEST_PEER:
        oldest = "{}.{}.0".format(*OLDEST_PEER)
        raise UnsupportedVersion(
            f"the {peer} runs ringlog {version[:64]}, but ringlog {__version__} works only with "
            f"{oldest} and later",
            hint=f"upgrade the {peer}",
        )
