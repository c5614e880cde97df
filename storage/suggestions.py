"""Make suggested commands act on the cluster that the user named.

Without the running command's `--context`, `-b` or `--credentials`, a pasted command would reach the
cluster of the environment. Brokers and the client library cannot know these options, and older
brokers send their hints as plain text, so the options are added when a message is shown.
"""

import re
from typing import NamedTuple

from ringlog.storage.shell import join, quote

COMMAND = (
    r"ringlog (?:doctor|restore|mirror (?:status|promote)"
    r"|cluster (?:plan |balance )?(?!local|zookeeper-password)[a-z][a-z-]*"
    r"|(?:acl|backup|dlq|group|job|quota|scheduled|topic|transaction|user) [a-z][a-z-]*)"
    r"(?![\w-])"
)
"""The commands that messages suggest, and that contact a cluster."""

_USERS_TEXT = (
    # A name or a value, as `repr` or `quote` writes it. The apostrophe in "group's" opens nothing.
    r"""(?<![\w'])b?'(?:[^'\\]|\\.)*'(?!\w)|(?<!\w)b?"(?:[^"\\]|\\.)*"(?!\w)"""
    # These messages of a consumer end with an exception or a reason from the application.
    r"|(?:after an outage error:|, the last:|attempt failed \(attempt|because it was rejected:"
    r"|cannot deserialize) (?s:.*)"
)
_OWN_OPTIONS = (
    r"(?: --[a-z-]+| [A-Z\d]+)*? (?:(?:-b|--target) \S+ )?(-b|--target|--context|--credentials) "
)
"""The last option with which a suggested command already names a cluster."""


class NamedCluster(NamedTuple):
    """How the running command has named its cluster. None means that an option was not given."""

    context: str | None = None
    servers: str | None = None
    """The value of `-b` or `--target`, or the context's addresses."""
    credentials: str | None = None
    """The path that `--credentials` gave, never the key itself."""
    context_credentials: str | None = None
    typed: tuple[str, ...] = ()
    """The command's arguments, which messages may repeat without quotes."""


_named = NamedCluster()


def named_cluster() -> NamedCluster:
    """Return how this process's command has named its cluster."""
    return _named


def name_cluster(named: NamedCluster) -> None:
    """Set the cluster for all later messages. Only the `ringlog` command does so."""
    global _named  # noqa: PLW0603  other threads log, and the last error outlives click's context
    _named = named


def for_named_cluster(message: str, name: str = "") -> str:
    """Add the cluster's options to each command in a message. Never pass a record's data.

    The options follow the command's name, because nothing marks the end of its arguments. `name` is
    a group's id that the message has without quotes.
    """
    named = _named
    if "ringlog " not in message or (named.servers is None and named.credentials is None):
        return message
    words = [name, *(re.sub(r"^--[\w-]+=", "", one) for one in named.typed)]
    # If an argument is quoted in the message, the same words without quotes may be a suggestion.
    kept = (one for one in words if re.search(COMMAND, one) and quote(one) not in message)
    skipped = "|".join([*map(re.escape, kept), _USERS_TEXT])

    def complete(found: re.Match[str]) -> str:
        if found["command"] is None:
            return found[0]
        own = re.compile(_OWN_OPTIONS).match(message, found.end())
        return f"{found[0]} {join(_options(named, found[0], own[1] if own else ''))}".rstrip()

    return re.sub(rf"{skipped}|(?<![\w/.-])(?P<command>{COMMAND})", complete, message)


def _options(named: NamedCluster, command: str, own_option: str) -> list[str]:
    """Return the options for a command. If it has its own address, it gets only the key file."""
    if own_option in {"--context", "--credentials"}:
        return []
    family = command.split()[1]
    key_file = named.credentials
    words = []
    if named.context is not None and family != "mirror" and not own_option:
        words = ["--context", named.context]
    else:
        key_file = named.context_credentials if key_file is None else key_file
        if named.servers is not None and not own_option:
            words = ["--target" if family in {"mirror", "restore"} else "-b", named.servers]
    return words if key_file is None else [*words, "--credentials", key_file]
