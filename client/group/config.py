"""Settings of a member of a group, checked once.

Owns the arguments of `Consumer` that mean something with a group only, and of which kind each
setting of a group is. Which words it takes, and what goes together, the coordinator says. Must
not know what is done with them.

Invariants:
    GF1 A `GroupConfig` that exists names a group, and policies that exist.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import msgspec

from ringlog.client.errors import InvalidArgument
from ringlog.client.protocol.groups import GroupSettings, check_limits
from ringlog.client.runtime.config import check_integer, check_text

AckPolicy = Literal["manual", "after"]
ACK_POLICIES = ("manual", "after")
WORDS_FOR_OFF = ("none", "null", "off", "false")
"""Who gives one as `dead_letter_topic`, in whatever case, means no topic of that name."""
_SETTINGS = GroupSettings.__struct_fields__
_TEXTS = ("group_mode", "assignor", "retry_order", "dead_letter_topic")


@dataclass(frozen=True, slots=True)
class GroupConfig:
    """How a member behaves."""

    group_id: str
    settings: GroupSettings
    """Those of the group that this member names."""
    ack_policy: AckPolicy = "manual"
    """Who gives the verdicts: `manual`: the application, on each record; `after`: asking for the
    next record (with `poll`: the next list) acks the one before. What a loop was left at comes
    again, with both, unless it is acked. With `after` it is nacked when the same thread or task
    begins another loop or `run` (any other, once that has ended): take chunks from one
    `iter(consumer)` that you keep, or by `poll`. `after` is not for threads or tasks that poll side
    by side: each would ack the list of another."""

    def __post_init__(self) -> None:
        """Check every value. Raises InvalidArgument."""
        group_id: object = self.group_id
        if not isinstance(group_id, str) or not group_id:
            raise InvalidArgument(
                f"group_id is {self.group_id!r}", hint="give a name of A-Z a-z 0-9 . _ -"
            )
        check_text("group_id", group_id)
        if self.ack_policy not in ACK_POLICIES:
            raise InvalidArgument(
                f"ack_policy is {self.ack_policy!r}", hint=f"give one of {', '.join(ACK_POLICIES)}"
            )


def group_settings(named: Mapping[str, object]) -> GroupSettings:
    """What of a group's settings is named; `dead_letter_topic` None is off.

    Raises:
        InvalidArgument: there is no such setting, or its value is of another kind.
        InvalidGroup: a number that no group can have.
    """
    settings = GroupSettings()
    for name, value in named.items():
        if name not in _SETTINGS:
            raise InvalidArgument(
                f"groups have no setting {name!r}", hint=f"they have {', '.join(_SETTINGS)}"
            )
        if name == "dead_letter_topic" and value is None:
            settings.dead_letter_topic = ""
        elif name == "dead_letter_topic" and str(value).lower() in WORDS_FOR_OFF:
            raise InvalidArgument(
                f"{name} is {value!r}, which is taken for no name",
                hint="None, without quotes, turns dead letters off",
            )
        elif name not in _TEXTS:
            setattr(settings, name, check_limits(name, check_integer(name, value)))
        elif isinstance(value, str):
            setattr(settings, name, check_text(name, value))
        else:
            raise InvalidArgument(f"{name} is {value!r}", hint="give a text")
    return settings


def refuse_without_group(settings: GroupSettings, ack_policy: str) -> None:
    """Raise InvalidArgument for the first setting that means nothing without a group."""
    named = [name for name, value in msgspec.structs.asdict(settings).items() if value is not None]
    if ack_policy != "manual":
        named.append("ack_policy")
    if named:
        raise InvalidArgument(
            f"{named[0]} is set, and there is no group", hint="name the group with group_id"
        )
