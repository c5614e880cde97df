"""Suggest an existing topic after a mistyped name."""

import re
from difflib import get_close_matches

from ringlog.client import RinglogError
from ringlog.tools.cli.counts import impatient_admin
from ringlog.tools.cli.output import say

_MISSING = re.compile(r"topic '([^']+)' does not exist")


def suggest_topic(error: RinglogError, servers: str | None) -> None:
    """If the error is about a missing topic, print the most similar name that the user may see."""
    missing = _MISSING.search(error.cause)
    if missing is None:
        return
    try:
        with impatient_admin(servers) as admin:
            names = admin.list_topics()
    except RinglogError:
        return  # the command's own error is reported next
    by_lower_case = {name.lower(): name for name in names if name != missing[1]}
    for near in get_close_matches(missing[1].lower(), by_lower_case, n=1, cutoff=0.8):
        say(f"ringlog: did you mean {by_lower_case[near]!r} instead of {missing[1]!r}?")
