"""Topic settings: their names, defaults, limits and validation.

`docs/reference/settings.md` and the INVALID_CONFIG messages are generated from the `SETTINGS`
table, which has a row for each of Kafka's topic settings. `flush.policy`, `flush.interval.ms`,
`storage` and the `import.*` settings are ringlog's own.

- Only settings that `parse_settings` accepts are written to the registry, so an existing topic can
  always be opened. `normalize` first converts what users type (`7d`, `1GiB`) to plain numbers,
  which are stored.
- `storage=memory` and the flush policies that acknowledge before flushing require replication
  factor 1. Under Raft, a power loss could otherwise overwrite committed records.
- The broker stores the internal key `DEAD_LETTER_OF` among the settings of the dead-letter topics
  that it creates. A request that sets this key is rejected like any unknown name. The same
  holds for `DELETED_SOURCE` and `MIRROR_SETTINGS`, which are not among a topic's effective
  settings.
"""

import dataclasses
import re
from collections.abc import Iterable, Mapping
from difflib import get_close_matches
from typing import Literal

from ringlog.client.errors import InvalidConfig
from ringlog.client.protocol.ancestors import IMPORT_ANCESTORS, ancestors_of
from ringlog.client.protocol.framing import MAX_FRAME_BYTES
from ringlog.client.protocol.mirror import IMPORT_FINISHED, IMPORT_SOURCE, MIRROR_SETTINGS
from ringlog.client.protocol.owned_topics import (
    COPIED_DEAD_LETTERS,
    COPIED_FROM,
    DEAD_LETTER_OF,
    DELETED_SOURCE,
)
from ringlog.client.protocol.scheduled import SCHEDULED_FOR
from ringlog.client.runtime.units import parse_integer
from ringlog.registry.errors import BadTiering
from ringlog.registry.history import HistoryRecord, check_tiering, is_tiered, local_limit
from ringlog.storage.log.config import CompactionConfig, FlushPolicy, LogConfig
from ringlog.storage.records.batch import DEFAULT_MAX_FUTURE_MS
from ringlog.storage.types import MAX_TOPIC_NAME_LENGTH

_DAY_MS = 86_400_000
_LARGEST = 2**63 - 1
_LARGEST_INT = 2**31 - 1
_BOOLEAN = ("false", "true")
_MAX_ORIGINALS = 100
_MAX_TEXT = 500
_FLUSH_POLICIES: dict[str, FlushPolicy] = {
    "majority": "majority",
    "interval": "interval",
    "os": "os",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Setting:
    """A topic setting's definition: a number within `limits`, one of `choices`, or else text."""

    default: str
    text: str
    limits: tuple[int, int] | None = None
    choices: tuple[str, ...] = ()
    is_ratio: bool = False
    """True if the number may have a fraction. All other numbers are integers."""
    kind: Literal["implemented", "no effect", "refused", "import", "tiering"] = "implemented"
    """A setting without effect is only stored. A refused one accepts only its default."""


def _no_effect(default: object, why: str, *allowed: int | str) -> Setting:
    """Define a setting that only tunes Kafka's internals. `allowed` are its limits or choices."""
    numbers = [one for one in allowed if isinstance(one, int)]
    choices = tuple(one for one in allowed if isinstance(one, str))
    limits = (numbers[0], numbers[1]) if numbers else None
    return Setting(str(default), why, limits, choices, kind="no effect")


def _refused(default: object, why: str) -> Setting:
    return Setting(str(default), why, choices=(str(default),), kind="refused")


_AS_SENT = "Batches are stored as the producer compressed them."
_FLUSHED = "Every batch is flushed before it is acknowledged. Refused with a weaker `flush.policy`."
_OWN_INDEX = "Indexes are sized automatically."
_ONE_FORMAT = "Batches are always stored and served in format v2."
_THROTTLE = "The broker's `replica_copy_bytes_per_second` limits the copying of replicas."


SETTINGS: dict[str, Setting] = {
    "retention.ms": Setting(
        str(7 * _DAY_MS),
        "Delete a segment when its last append and its newest timestamp are both older than "
        "this. -1 means no time limit. Unless it is set, a segment also "
        "[stays until every group has finished it](retention.md).",
        limits=(-1, _LARGEST),
    ),
    "retention.bytes": Setting(
        "-1",
        "Size limit per partition. The oldest segment is deleted if the remaining "
        "segments hold at least this many bytes. Segments are closed early to make "
        "that possible. 0 keeps nothing, and -1 means no size limit.",
        limits=(-1, _LARGEST),
    ),
    "segment.bytes": Setting(
        str(32 << 20),
        "Maximum segment size. A new segment is started when the next batch would not fit.",
        limits=(16 << 10, 2**31 - 1),
    ),
    "segment.ms": Setting(
        str(7 * _DAY_MS),
        "Age at which the active segment is closed and a new one is started.",
        limits=(1, _LARGEST),
    ),
    "max.message.bytes": Setting(
        str(10 << 20),
        "Largest record batch that the topic accepts. It may exceed the broker's "
        "`max_message_bytes`, up to half of `max_session_bytes` and `max_session_outbound_bytes`. "
        "ringlog's own producers stay within `max_message_bytes`. A larger dead letter waits until "
        "that is raised, and its group is reported as stuck.",
        limits=(1 << 10, MAX_FRAME_BYTES),
    ),
    "flush.policy": Setting(
        "majority",
        "When records are acknowledged. With `majority`, after a majority of the "
        "replicas have flushed them to disk. With `interval` and `os`, as soon as they "
        "are in the page cache, so a power loss can lose acknowledged records. "
        "`interval` flushes every `flush.interval.ms`, and `os` leaves flushing to the "
        "kernel. Both require replication factor 1 and make it the default.",
        choices=tuple(_FLUSH_POLICIES),
    ),
    "flush.interval.ms": Setting(
        "1000",
        "Maximum time between two flushes when `flush.policy=interval`.",
        limits=(10, 3_600_000),
    ),
    "storage": Setting(
        "wal",
        "Where records are stored. `wal` stores them on disk. `memory` loses them when "
        "the broker stops, although their offsets are not reused; it requires "
        "replication factor 1 and makes it the default. Cannot be changed after the "
        "topic is created.",
        choices=("wal", "memory"),
    ),
    "cleanup.policy": Setting(
        "delete",
        "`delete` removes records past the retention limits. `compact` ignores those limits "
        "and [keeps the latest record of each key](../guides/compaction.md). "
        "`compact,delete` does both.",
        choices=("delete", "compact", "compact,delete"),
    ),
    "delete.retention.ms": Setting(
        str(_DAY_MS),
        "How long a tombstone stays in a compacted topic, from when it is first compacted. "
        "Unless it is set, a tombstone also stays until every group has finished it.",
        limits=(0, _LARGEST),
    ),
    "min.compaction.lag.ms": Setting(
        "0",
        "A segment is not compacted while it has a record whose timestamp is younger than this.",
        limits=(0, _LARGEST),
    ),
    "max.compaction.lag.ms": Setting(
        str(_LARGEST),
        "Compaction starts at the latest this long after a record was written, whatever the dirty "
        "ratio. Use it as a deadline for erasing deleted values.",
        limits=(1, _LARGEST),
    ),
    "min.cleanable.dirty.ratio": Setting(
        "0.5",
        "A partition is compacted when this share of the bytes in its closed segments has not "
        "been compacted yet. A lower value saves space and costs more I/O.",
        limits=(0, 1),
        is_ratio=True,
    ),
    "message.timestamp.type": Setting(
        "CreateTime",
        "`CreateTime` keeps the producer's timestamps. `LogAppendTime` replaces them with the "
        "leader's time, and the two bounds below do not apply. Mirrored and imported records keep "
        "their timestamps.",
        choices=("CreateTime", "LogAppendTime"),
    ),
    "message.timestamp.after.max.ms": Setting(
        str(DEFAULT_MAX_FUTURE_MS),
        "How far a produced record's timestamp may be ahead of the broker's clock. A timestamp in "
        "the future delays the retention of its segment and of all later ones.",
        limits=(0, _LARGEST),
    ),
    "message.timestamp.before.max.ms": Setting(
        str(_LARGEST),
        "How far a produced record's timestamp may be behind the broker's clock.",
        limits=(0, _LARGEST),
    ),
    "remote.storage.enable": Setting(
        "false",
        "Keep the topic's [history in the object store](../operations/tiered-storage.md). "
        "`retention.*` then limits the whole history, and `local.retention.*` the part on disk. "
        "It needs an explicit `retention.ms`.",
        choices=_BOOLEAN,
        kind="tiering",
    ),
    "local.retention.ms": Setting(
        "-2",
        "With tiered storage, the age after which an uploaded segment leaves the disk. If it is "
        "negative or above `retention.ms`, that applies.",
        limits=(-2, _LARGEST),
        kind="tiering",
    ),
    "local.retention.bytes": Setting(
        "-2",
        "With tiered storage, the size per partition beyond which uploaded segments leave the "
        "disk. If it is negative or above `retention.bytes`, that applies.",
        limits=(-2, _LARGEST),
        kind="tiering",
    ),
    "remote.log.delete.on.disable": Setting(
        "false",
        "Allows turning tiered storage off, which deletes the records that are no longer on disk.",
        choices=_BOOLEAN,
        kind="tiering",
    ),
    IMPORT_SOURCE: Setting(
        "",
        "Set while an import or a restore copies the topic. Producers wait until it is reset, and "
        "in a restore so do groups.",
        kind="import",
    ),
    IMPORT_FINISHED: Setting(
        "",
        "Set by `ringlog import` when it ends, so that a later run can tell whether the topic has "
        "been written since.",
        kind="import",
    ),
    IMPORT_ANCESTORS: Setting(
        "",
        "Set by a restore or an import, so that the queue API recognises the copy of a queue.",
        kind="import",
    ),
    COPIED_DEAD_LETTERS: Setting(
        "",
        "Set by `restore --suffix` on a copy of dead letters. Only users who may read the original "
        "can read or change the copy.",
        kind="import",
    ),
    COPIED_FROM: Setting(
        "",
        "Set by `restore --suffix` on any other copy, to the name of the original. Only users who "
        "may read the original can read or change the copy.",
        kind="import",
    ),
    "compression.type": _no_effect(
        "producer", _AS_SENT, "producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"
    ),
    "compression.gzip.level": _no_effect(-1, _AS_SENT, -1, 9),
    "compression.lz4.level": _no_effect(9, _AS_SENT, 1, 17),
    "compression.zstd.level": _no_effect(3, _AS_SENT, -131_072, 22),
    "file.delete.delay.ms": _no_effect(60_000, "Files are deleted without a delay.", 0, _LARGEST),
    "flush.messages": _no_effect(_LARGEST, _FLUSHED, 1, _LARGEST),
    "flush.ms": _no_effect(_LARGEST, _FLUSHED, 0, _LARGEST),
    "index.interval.bytes": _no_effect(4096, _OWN_INDEX, 0, _LARGEST_INT),
    "message.downconversion.enable": _no_effect("true", _ONE_FORMAT, *_BOOLEAN),
    "message.format.version": _no_effect("3.0-IV1", _ONE_FORMAT),
    "min.insync.replicas": _no_effect(
        1,
        "`acks=all` always waits for a majority of the replicas. A value that asks for more is "
        "refused. One above the replication factor counts as that factor.",
        *(1, _LARGEST_INT),
    ),
    "preallocate": _no_effect("false", "Segment files grow as they are written.", *_BOOLEAN),
    "remote.log.copy.disable": _no_effect(
        "false", "Refused on a tiered topic, whose history is also its backup.", *_BOOLEAN
    ),
    "segment.index.bytes": _no_effect(10 << 20, _OWN_INDEX, 4, _LARGEST_INT),
    "segment.jitter.ms": _no_effect(0, "Segments roll without jitter.", 0, _LARGEST),
    "follower.replication.throttled.replicas": _refused("", _THROTTLE),
    "leader.replication.throttled.replicas": _refused("", _THROTTLE),
    "message.timestamp.difference.max.ms": _refused(
        _LARGEST, "Use `message.timestamp.before.max.ms` and `message.timestamp.after.max.ms`."
    ),
    "unclean.leader.election.enable": _refused(
        "false", "Only a replica with all committed records can be elected."
    ),
}

IMPLEMENTED = {name: one for name, one in SETTINGS.items() if one.kind == "implemented"}
"""The settings that every topic has a value for. The others are listed only where they are set."""

FIXED_AT_CREATION = frozenset({"storage"})
"""Settings that cannot be changed after a topic is created."""

_NOT_SETTINGS = {
    "partitions": ("the partition count is given separately", "use --partitions or partitions="),
    "replication.factor": (
        "the replication factor is given separately",
        "use --replication-factor or replication_factor=",
    ),
}
"""Names that Kafka users try, each with the reason why it is not a setting and a hint."""


@dataclasses.dataclass(frozen=True, slots=True)
class TopicSettings:
    """The effective settings of a topic, as returned by `parse_settings`."""

    values: Mapping[str, str]
    """The normalized value of each setting that is implemented or set, and `DEAD_LETTER_OF`."""
    log: LogConfig
    in_memory: bool
    has_append_time: bool = False
    max_future_ms: int = DEFAULT_MAX_FUTURE_MS
    max_past_ms: int = _LARGEST
    import_source: str = ""
    scheduled_for: str = ""
    history: HistoryRecord | None = None
    """The registry's record of a tiered topic. `log` then has the local retention."""
    holds_segments: bool = False
    """Whether the age limit is the default, which waits for groups."""
    holds_tombstones: bool = False
    """The same for `delete.retention.ms`."""

    @property
    def is_compacted(self) -> bool:
        """True if `cleanup.policy` includes `compact`."""
        return self.log.compaction is not None

    @property
    def can_lose_records(self) -> bool:
        """True if a power loss on one machine can lose acknowledged records."""
        return self.in_memory or self.log.flush_policy != "majority"


def parse_settings(overrides: Mapping[str, str], *, replication_factor: int) -> TopicSettings:
    """Validate a topic's explicit settings and fill in the defaults.

    Raises:
        InvalidConfig: A name is unknown, a value is invalid, or the storage or flush policy is not
            allowed with this replication factor.
    """
    reject_unknown(
        overrides.keys() - {DEAD_LETTER_OF, DELETED_SOURCE, SCHEDULED_FOR, *MIRROR_SETTINGS}
    )
    values = {
        name: _canonical(name, setting, overrides.get(name, setting.default))
        for name, setting in SETTINGS.items()
        if name in IMPLEMENTED or name in overrides
    }
    _check_tiering(overrides, was_tiered=False)
    if DEAD_LETTER_OF in overrides:
        values[DEAD_LETTER_OF] = overrides[DEAD_LETTER_OF]
    has_append_time = values["message.timestamp.type"] == "LogAppendTime"
    future_ms, past_ms = (
        _LARGEST if has_append_time else int(values[f"message.timestamp.{side}.max.ms"])
        for side in ("after", "before")
    )
    settings = TopicSettings(
        *(values, _log_config(values), values["storage"] == "memory"),
        has_append_time,
        future_ms,
        past_ms,
        values.get(IMPORT_SOURCE, ""),
        overrides.get(SCHEDULED_FOR, ""),
        holds_segments="retention.ms" not in overrides
        and values["storage"] != "memory"
        and not is_tiered(values),
        holds_tombstones="delete.retention.ms" not in overrides
        and "compact" in values["cleanup.policy"],
    )
    keeps_all = values["cleanup.policy"] == "compact" and not settings.can_lose_records
    if settings.scheduled_for and not keeps_all:
        raise InvalidConfig(
            "a topic of scheduled records needs cleanup.policy=compact and flush.policy=majority",
            hint="to drop pending records, cancel them or delete this topic",
        )
    for name in ("flush.messages", "flush.ms") if settings.can_lose_records else ():
        if int(values.get(name, _LARGEST)) != _LARGEST:
            raise InvalidConfig(
                f"{name}={values[name]} is not supported with flush.policy=interval or os, or with "
                "storage=memory",
                hint="use flush.policy=majority, which flushes every batch, or flush.interval.ms",
            )
    if settings.can_lose_records and replication_factor != 1:
        name = "storage" if settings.in_memory else "flush.policy"
        raise InvalidConfig(
            f"{name}={values[name]} needs replication factor 1, but the topic has "
            f"{replication_factor}: a power loss could overwrite committed records",
            hint="use flush.policy=majority and storage=wal, or replication factor 1",
        )
    return settings


def check_min_insync(config: Mapping[str, str], replication_factor: int) -> None:
    """Raise InvalidConfig if valid settings ask for more replicas than `acks=all` waits for.

    This is not part of `parse_settings`, because a topic must stay open while its replicas move.
    """
    wanted, majority = int(config.get("min.insync.replicas", 1)), replication_factor // 2 + 1
    if min(wanted, replication_factor) > majority:
        raise InvalidConfig(
            f"min.insync.replicas={wanted} is not supported with {replication_factor} replicas: "
            "acks=all is always a majority of the replicas",
            hint=f"use at most {majority}, or replication factor {2 * wanted - 1}",
        )


def normalize[Value: (str, str | None)](typed: Mapping[str, Value]) -> dict[str, Value]:
    """Convert a request's settings to their stored form: plain numbers and listed choices.

    Raises:
        InvalidConfig: A name is unknown, or a number cannot be parsed.
    """
    reject_unknown(typed)
    stored = dict(typed)
    for name, text in typed.items():
        if text is None:
            continue
        setting = SETTINGS[name]
        if setting.choices:
            # Kafka accepts a list of policies in any order.
            plain = ",".join(sorted(part.strip() for part in text.lower().split(",")))
            stored[name] = next((one for one in setting.choices if one.lower() == plain), plain)
        if setting.limits is None or setting.is_ratio:
            continue
        try:
            stored[name] = str(parse_integer(name, text))
        except ValueError as error:
            raise InvalidConfig(
                f"{name}={error}", hint=f"the default is {setting.default}"
            ) from None
    return stored


def reject_unknown(names: Iterable[str]) -> None:
    """Raise InvalidConfig if any name is not a setting that users can set."""
    for name in names:
        if name not in SETTINGS:
            raise _unknown(name)


def check_alteration(
    current: Mapping[str, str], changes: Mapping[str, str | None], *, replication_factor: int
) -> TopicSettings:
    """Validate `changes` and return the resulting settings. None resets a setting to its default.

    Raises:
        InvalidConfig: `parse_settings` rejects the result, or a change affects a setting that is
            fixed at creation.
    """
    reject_unknown(changes)
    merged = {name: value for name, value in current.items() if name not in changes}
    merged.update((name, value) for name, value in changes.items() if value is not None)
    before = parse_settings(current, replication_factor=replication_factor)
    after = parse_settings(merged, replication_factor=replication_factor)
    _check_tiering(merged, was_tiered=is_tiered(current))
    check_explicit_retention(current, merged)
    for name in sorted(FIXED_AT_CREATION & changes.keys()):
        if changes[name] is None or before.values[name] != after.values[name]:
            raise InvalidConfig(
                f"{name} cannot be changed after a topic is created; this topic has "
                f"{before.values[name]}",
                hint="create another topic with the setting you want and copy the records",
            )
    return after


def check_explicit_retention(before: Mapping[str, str] | None, after: Mapping[str, str]) -> None:
    """Raise InvalidConfig if the default `retention.ms` would begin to limit a long history.

    `before` is None for a new topic. A restore or an import copies a topic's settings as they are.
    """
    old = before or {}
    if "retention.ms" in after or after.get(IMPORT_SOURCE) or old.get(IMPORT_SOURCE):
        return
    if is_tiered(after) and ("retention.ms" in old or not is_tiered(old)):
        cause = "a tiered topic needs an explicit retention.ms, which limits its whole history"
    elif old.get("cleanup.policy") == "compact" and after.get("cleanup.policy") != "compact":
        cause = "this cleanup.policy needs an explicit retention.ms, because it deletes old keys"
    else:
        return
    raise InvalidConfig(
        cause, hint="also set retention.ms, for example to 365d, or -1 for no limit"
    )


def durability_warning(name: str, settings: TopicSettings) -> str:
    """Return a warning about the records that the topic can lose, or "" if it is durable."""
    if settings.in_memory:
        return f"topic {name}: storage=memory; all its records are lost when this broker stops"
    policy = settings.log.flush_policy
    if policy == "interval":
        return (
            f"topic {name}: flush.policy=interval; a power loss may lose the acknowledged records "
            f"of the last {settings.log.flush_interval_ms} ms"
        )
    if policy == "os":
        return f"topic {name}: flush.policy=os; a power loss may lose acknowledged records"
    return ""


def max_batch_bytes_of(config: Mapping[str, str]) -> int:
    """Return `max.message.bytes`, or 0 if its value is invalid.

    This skips the other settings, so it is cheap enough to call for thousands of topics.
    """
    name = "max.message.bytes"
    try:
        return int(_canonical(name, SETTINGS[name], config.get(name, SETTINGS[name].default)))
    except InvalidConfig:
        return 0


def settings_table() -> str:
    """Return the documentation of all topic settings, as Markdown."""
    lines = ["| setting | default | limits | meaning |", "|---|---|---|---|"]
    for name, setting in SETTINGS.items():
        if setting.kind in ("no effect", "refused"):
            continue
        if setting.limits is None:
            limits = ", ".join(map(_spelled, setting.choices)) or "text"
        elif setting.limits[1] == _LARGEST:
            limits = f"{setting.limits[0]} or more"
        else:
            limits = f"{setting.limits[0]} to {setting.limits[1]}"
        lines.append(f"| `{name}` | {_spelled(setting.default)} | {limits} | {setting.text} |")
    lines += ["", "These settings of Kafka are stored, but have **no effect**:", ""]
    lines += _grouped_by_reason("no effect")
    lines += ["", "These are **refused**, unless they have Kafka's default value:", ""]
    lines += _grouped_by_reason("refused")
    return "\n".join(lines) + "\n"


def _grouped_by_reason(kind: str) -> list[str]:
    names: dict[str, list[str]] = {}
    for name, setting in SETTINGS.items():
        if setting.kind == kind:
            names.setdefault(setting.text, []).append(f"`{name}`")
    return [f"- {', '.join(group)}: {reason}" for reason, group in names.items()]


def _spelled(value: str) -> str:
    return f"`{value}`" if value else "(empty)"


def _unknown(name: str) -> InvalidConfig:
    cause = f"there is no topic setting {name!r}"
    dotted = re.sub(r"[_-]", ".", name.lower()).removeprefix("log.")
    if dotted in _NOT_SETTINGS:
        reason, hint = _NOT_SETTINGS[dotted]
        return InvalidConfig(f"{cause}: {reason}", hint=hint)
    near = get_close_matches(dotted, SETTINGS, n=1, cutoff=0.85)
    start = f"did you mean {near[0]}? Valid" if near else "valid"
    return InvalidConfig(cause, hint=f"{start} settings: {', '.join(IMPLEMENTED)}")


def _checked_original(value: str) -> str:
    parts = value.split(":")
    if len(parts) != 3 or max(map(len, parts)) > MAX_TOPIC_NAME_LENGTH:
        raise InvalidConfig(
            f"{COPIED_DEAD_LETTERS} must be TOPIC:SOURCE:GROUP", hint="remove the setting"
        )
    return value


def _checked_names(value: str) -> str:
    names = value.split(",")
    if len(names) > _MAX_ORIGINALS or not all(0 < len(n) <= MAX_TOPIC_NAME_LENGTH for n in names):
        raise InvalidConfig(
            f"{COPIED_FROM} must be at most {_MAX_ORIGINALS} topic names, with commas",
            hint="remove the setting",
        )
    return value


def _canonical(name: str, setting: Setting, value: str) -> str:
    if setting.kind == "refused" and value != setting.default:
        raise InvalidConfig(
            f"{name}={value[:_MAX_TEXT]} is not supported. {setting.text.replace('`', '')[:-1]}",
            hint="remove the setting",
        )
    if name in {COPIED_DEAD_LETTERS, COPIED_FROM} and value:
        return _checked_names(value) if name == COPIED_FROM else _checked_original(value)
    if name == IMPORT_ANCESTORS:
        try:
            ancestors_of({name: value})
        except ValueError as error:
            raise InvalidConfig(f"{name} is invalid: {error}", hint="remove the setting") from None
        return value
    if setting.limits is None:
        if not setting.choices and len(value) > _MAX_TEXT:
            raise InvalidConfig(f"{name} has more than {_MAX_TEXT} characters", hint="shorten it")
        if setting.choices and value not in setting.choices:
            raise InvalidConfig(
                f"unknown {name} {value!r}; valid values: {', '.join(setting.choices)}",
                hint=f"the default is {setting.default}",
            )
        return value
    low, high = setting.limits
    try:
        number = float(value) if setting.is_ratio else int(value)
    except ValueError:
        kind = "a number" if setting.is_ratio else "an integer"
        raise InvalidConfig(
            f"{name}={value} is not {kind}", hint=f"the default is {setting.default}"
        ) from None
    if not low <= number <= high:
        raise InvalidConfig(
            f"{name}={value} is outside the range {low} to {high}",
            hint=f"the default is {setting.default}",
        )
    return str(number).removesuffix(".0")


def _check_tiering(config: Mapping[str, str], *, was_tiered: bool) -> None:
    """The registry checks this again, because two requests may each pass here."""
    try:
        check_tiering(config, was_tiered=was_tiered)
    except BadTiering as error:
        raise InvalidConfig(str(error), hint=error.hint) from None


def _log_config(values: Mapping[str, str]) -> LogConfig:
    policies = values["cleanup.policy"].split(",")
    compaction = CompactionConfig(
        delete_retention_ms=int(values["delete.retention.ms"]),
        min_lag_ms=int(values["min.compaction.lag.ms"]),
        max_lag_ms=int(values["max.compaction.lag.ms"]),
        min_dirty_ratio=float(values["min.cleanable.dirty.ratio"]),
    )
    if compaction.max_lag_ms < compaction.min_lag_ms:
        raise InvalidConfig(
            f"max.compaction.lag.ms={compaction.max_lag_ms} is less than "
            f"min.compaction.lag.ms={compaction.min_lag_ms}",
            hint="raise the maximum or lower the minimum",
        )
    return LogConfig(
        compaction=compaction if "compact" in policies else None,
        segment_size_bytes=int(values["segment.bytes"]),
        segment_age_ms=int(values["segment.ms"]),
        retention_ms=local_limit(values, "ms") if "delete" in policies else -1,
        retention_size_bytes=local_limit(values, "bytes") if "delete" in policies else -1,
        max_batch_bytes=int(values["max.message.bytes"]),
        flush_policy=_FLUSH_POLICIES[values["flush.policy"]],
        flush_interval_ms=int(values["flush.interval.ms"]),
    )
