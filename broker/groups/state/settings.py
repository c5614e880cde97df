"""Settings of a group: defaults, limits, and what a member may say of them.

Owns the values in force and how a wish is checked against them. Must not know members, ledgers
nor where settings are kept.

Invariants:
    GS1 A `Settings` that exists is within its limits.
    GS2 Members never change settings: one that names another value is refused, with both.
"""

import msgspec

from ringlog.client.errors import GroupSettingsDiffer, InvalidGroup
from ringlog.client.protocol.groups import LIMITS, USUAL_ATTEMPTS, GroupSettings, check_limits
from ringlog.registry.errors import BadTopicName
from ringlog.registry.model import INTERNAL_PREFIX, check_topic_name

CHOICES = {
    "group_mode": ("ordered", "exclusive", "shared"),
    "assignor": ("sticky", "roundrobin"),
    "retry_order": ("continue", "key", "block"),
}
"""Settings that are one of a few words."""
ALIASES = {"failover": "ordered"}
OFF = ""
AUTO = "auto"


class Settings(msgspec.Struct, frozen=True, array_like=True):
    """What is in force. Times in milliseconds. New fields go to the end, with defaults."""

    group_mode: str = "ordered"
    """`ordered`: each partition has one owner (`failover` is the same); `exclusive`: the group has
    one member at a time; `shared`: members share partitions, record by record. Altered only while
    nobody is in."""
    assignor: str = "sticky"
    """Who gets what: `sticky` moves as little as it can, `roundrobin` deals partitions in turn."""
    max_attempts: int = USUAL_ATTEMPTS
    """Deliveries of a record before it is parked, the first included."""
    retry_backoff_ms: int = 500
    """Wait before the second delivery; doubled for each further one; each ±20 %, by chance."""
    retry_backoff_max_ms: int = 30_000
    """The longest such wait; those that have reached it are up to 20 % shorter."""
    retry_order: str = "continue"
    """What waits while a record is to come again: `continue`: nothing; `key`: later records of its
    key; `block`: all later ones of its partition. In mode `shared` what members already have goes
    on, whatever this says."""
    ack_timeout_ms: int = 30_000
    """Time for a verdict; `extend` gives a record more. What `poll` returned is worked on one after
    the other: the next record's time begins with the verdict on the one before."""
    max_processing_ms: int = 300_000
    """Time for a handler of `run`; after `max_attempts` times that its record is parked. What
    `poll` returned is given to others when one record took too long and nothing was heard for so
    long after that."""
    session_timeout_ms: int = 10_000
    """A member that is silent for so long is lost, and others get what it had."""
    dead_letter_topic: str = AUTO
    """`auto`: `<topic>.<group>.dlq`; a name; empty (for `Consumer`: None): there are none."""

    def __post_init__(self) -> None:
        """Check every value. Raises InvalidGroup."""
        for name, known in CHOICES.items():
            _one_of(name, getattr(self, name), known)
        for name in LIMITS:
            check_limits(name, getattr(self, name))
        if self.retry_backoff_max_ms < self.retry_backoff_ms:
            raise InvalidGroup(
                f"retry_backoff_max_ms is {self.retry_backoff_max_ms}, below retry_backoff_ms, "
                f"which is {self.retry_backoff_ms}",
                hint=f"set retry_backoff_max_ms to {self.retry_backoff_ms} or more with it",
            )

    @property
    def dead_letters(self) -> bool:
        """Whether records that keep failing are parked."""
        return self.dead_letter_topic != OFF

    def wire(self) -> GroupSettings:
        """Every field named."""
        return GroupSettings(*(getattr(self, name) for name in self.__struct_fields__))


def wished(wish: GroupSettings | None) -> dict[str, object]:
    """What a request names, aliases replaced."""
    if wish is None:
        return {}
    named = {name: getattr(wish, name) for name in wish.__struct_fields__}
    if named["group_mode"] in ALIASES:
        named["group_mode"] = ALIASES[named["group_mode"]]
    return {name: value for name, value in named.items() if value is not None}


def altered(settings: Settings, wish: GroupSettings | None) -> Settings:
    """`settings` with what is wished. Raises InvalidGroup."""
    named = wished(wish)
    letters = named.get("dead_letter_topic", AUTO)
    if letters not in {AUTO, OFF}:
        check_letters_name(str(letters))
    return msgspec.structs.replace(settings, **named)


def check_letters_name(name: str) -> None:
    """Refuse what no topic for dead letters can be named. Raises InvalidGroup."""
    try:
        check_topic_name(name)
    except BadTopicName as error:
        raise InvalidGroup(f"dead_letter_topic: {error}", hint=error.hint) from error
    if name.startswith(INTERNAL_PREFIX):
        raise InvalidGroup(
            f"dead_letter_topic: names that begin with {INTERNAL_PREFIX!r} are the broker's own: "
            f"{name!r}",
            hint="choose another name",
        )


def refuse_other(group_id: str, settings: Settings, wish: GroupSettings | None) -> None:
    """Refuse a member that names other values than those in force.

    Raises:
        InvalidGroup: no group can have one of them, so that none is told to be changed to it.
        GroupSettingsDiffer: this group has another.
    """
    altered(settings, wish)
    for name, value in wished(wish).items():
        stands = getattr(settings, name)
        if value != stands:
            text = "off" if value == "" else value
            raise GroupSettingsDiffer(
                f"group {group_id!r} has {name}={stands!r}, and this member names {value!r}",
                hint=f"leave it out, name {stands!r}, or change the group: "
                f"ringlog group alter {group_id} --config {name}={text}",
            )


def _one_of(name: str, value: str, known: tuple[str, ...]) -> None:
    if value not in known:
        raise InvalidGroup(f"{name} is {value!r}", hint=f"one of {', '.join(known)}")
