"""Refuse, in the handshake, a client or a broker whose release is too old."""

import re
from typing import Final, Literal

from ringlog import __version__
from ringlog.client.errors import UnsupportedVersion

OLDEST_BROKER: Final = (0, 14)
"""The last release."""

OLDEST_CLIENT: Final = (0, 11)
"""Services upgrade later than brokers, so this rises only if serving a client would need code."""


def check_release(version: str, peer: Literal["client", "broker"]) -> None:
    """Raise UnsupportedVersion if `version` names a release before the oldest such peer.

    Text that is not a version number passes.
    """
    major, minor = OLDEST_CLIENT if peer == "client" else OLDEST_BROKER
    found = re.match(r"([0-9]{1,9})\.([0-9]{1,9})\.", version)
    if found and (int(found[1]), int(found[2])) < (major, minor):
        raise UnsupportedVersion(
            f"the {peer} runs ringlog {version[:64]}, but ringlog {__version__} works only with "
            f"{peer}s of {major}.{minor}.0 and later",
            hint=f"upgrade the {peer}",
        )
