"""How readers tell that they only wait for their user's quota."""

import functools
import logging

from ringlog.client.health import Health
from ringlog.client.network.requests import Response
from ringlog.client.protocol.messages import FetchResponse

QUOTA_HINT = "reading goes on at that rate; an administrator can raise it with ringlog quota set"


def quota_wait(response: Response) -> str:
    """Describe the quota that has kept a fetch from returning records, or return ""."""
    body = response.body
    if isinstance(body, FetchResponse) and body.held_by_quota:
        return f"reading waits for this user's quota of {body.held_by_quota:,} bytes per second"
    return ""


def is_held_by_quota(found: Response | Health) -> bool:
    """Return True if a reader should ignore its limit on waiting, and warn of the quota once."""
    if isinstance(found, Health):
        why = found.why if found.hint == QUOTA_HINT else ""
    else:
        why = quota_wait(found)
    if why:
        _warn_once(why)
    return bool(why)


@functools.lru_cache
def _warn_once(why: str) -> None:
    logging.getLogger("ringlog.client").warning("%s; %s", why, QUOTA_HINT)
