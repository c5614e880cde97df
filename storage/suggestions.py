"""Make suggested commands act on the cluster that the user named.

Without the running command's `--context`, `-b` or `--credentials`, a pasted command would reach the
cluster of the environment. Brokers and the client library cannot know these options, and older
brokers send their hints as plain text, so the options are added when a message is shown.
"""

import re
import sys
from typing import NamedTuple, TextIO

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
    r"|in a row:|for over a minute:|the record failed at offset|cannot deserialize) (?s:.*)"
)
_DESCRIPTIONS = r"(?:file that `|the same )ringlog "  # of a command that has already run
_OWN_OPTIONS = (
    r"(?: --[a-z-]+| [A-Z\d]+)*? (?:(?:-b|--target) \S+ )?"
    r"(-b|--target|--context|--from|--(?:source-|target-)?credentials|--arbiter-\S+|--insecure) "
)
"""The last option with which a suggested command already names a cluster."""

_AFTER_REFUSAL = re.compile(r"(?:to allow it,|grant itself any right,)[^;()]* run: $")
"""What precedes a command that the refused user's key could not run."""

ADMIN_KEY = "ADMIN_KEY_FILE"
UNKNOWN_ADDRESS = "HOST:PORT"  # it is invalid, so a pasted command stops


class NamedCluster(NamedTuple):
    """How the running command has named its cluster. None means that an option was not given."""

    context: str | None = None
    servers: str | None = None
    """The value of `-b` or `--target`, or the context's addresses."""
    credentials: str | None = None
    """The path that `--credentials` gave, never the key itself."""
    context_credentials: str | None = None
    context_confirms: bool = False
    variable_servers: str | None = None
    variable_credentials: str | None = None
    store_url: str | None = None
    source_credentials: str | None = None
    target_credentials: str | None = None
    arbiter_options: tuple[str, ...] = ()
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


def for_named_cluster(message: str, name: str = "", stream: TextIO | None = None) -> str:
    """Add the cluster's options to each command in a message. Never pass a record's data.

    The options follow the command's name, because nothing marks the end of its arguments. `name` is
    a group's id that the message has without quotes. `stream` defaults to standard output.
    """
    named = _named
    if "ringlog " not in message:
        return message
    # A variable may have been set for this command alone, so a person needs its value. A script's
    # next command has the script's variables. The store of `--from` may be another cluster's.
    if getattr(stream or sys.stdout, "isatty", bool)():  # an application may replace the stream
        if named.servers is None and named.store_url is None:
            named = named._replace(servers=named.variable_servers)
        if named.credentials is None:
            named = named._replace(credentials=named.variable_credentials)
    words = [name, *(re.sub(r"^--[\w-]+=", "", one) for one in named.typed)]
    # If an argument is quoted in the message, the same words without quotes may be a suggestion.
    kept = (one for one in words if re.search(COMMAND, one) and quote(one) not in message)
    skipped = "|".join([*map(re.escape, kept), _USERS_TEXT, _DESCRIPTIONS])

    def complete(found: re.Match[str]) -> str:
        if found["command"] is None:
            return found[0]
        own = re.compile(_OWN_OPTIONS).match(message, found.end())
        cluster = named
        if _AFTER_REFUSAL.search(message, 0, found.start()) and named.credentials is not None:
            cluster = named._replace(credentials=ADMIN_KEY)
        return f"{found[0]} {join(_options(cluster, found[0], own[1] if own else ''))}".rstrip()

    return re.sub(rf"{skipped}|(?<![\w/.-])(?P<command>{COMMAND})", complete, message)


def _options(named: NamedCluster, command: str, own_option: str) -> list[str]:
    """Return the options for a command. If it has its own address, it gets only the key files."""
    if own_option not in {"", "-b", "--target"}:
        return []
    family, _, verb = command.removeprefix("ringlog ").partition(" ")
    servers, key_file = named.servers, named.credentials
    words = []
    if named.store_url is not None:
        if family == "backup" and verb in {"list", "verify", "delete"}:
            return ["--from", named.store_url]
        words = ["--from", named.store_url] if family == "restore" else []
        servers = servers or UNKNOWN_ADDRESS  # only the user knows which cluster writes the store
    if verb == "promote" and named.context_confirms:
        servers = UNKNOWN_ADDRESS  # it takes no context, so it would fail over without a question
    if named.context is not None and family != "mirror" and not own_option:
        words += ["--context", named.context]
    else:
        key_file = named.context_credentials if key_file is None else key_file
        if servers is not None and not own_option:
            words += ["--target" if family in {"mirror", "restore"} else "-b", servers]
    source_key, target_key = named.source_credentials, named.target_credentials
    if family != "mirror" and (source_key, target_key) != (None, None):
        return [*words, "--credentials", "FILE"]  # that of the site whose address the user fills in
    if own_option:  # a mirror's hint has an address only if it makes the source the target
        source_key, target_key = target_key, source_key
    for prefix, path in (("", key_file), ("source-", source_key), ("target-", target_key)):
        words += [] if path is None else [f"--{prefix}credentials", path]
    return [*words, *named.arbiter_options] if verb == "promote" else words
