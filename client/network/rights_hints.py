"""Hints that name the rights which a whole operation needs, and not only its first request."""

from collections.abc import Iterator
from contextlib import contextmanager

from ringlog.client.errors import NotAuthorized, reworded


@contextmanager
def needing(*, topic: str, group: str = "read") -> Iterator[None]:
    """Make a refusal in the block suggest these operations in place of `describe`."""
    try:
        yield
    except NotAuthorized as error:
        command, _, operation = error.hint.rpartition(" ")
        if operation != "describe" or "ringlog acl allow" not in command:
            raise
        needed = group if " --group" in command else topic
        raise reworded(error, hint=f"{command} {needed}") from None
