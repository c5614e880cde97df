"""Decides which backup, checkpoints and topics a restore or a verification means.

Where a request could mean several things, it is refused with the choices.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

from ringlog.archive.archive import Archive, StoreFailed
from ringlog.archive.backups import History
from ringlog.archive.formats import Checkpoint, TopicBackup, time_of
from ringlog.archive.stores import ObjectStore, checked_url, open_store
from ringlog.archive.target import ImportRefused, Target
from ringlog.client.protocol.ancestors import SAVED_OFFSETS
from ringlog.client.protocol.mirror import RESTORE_ORIGIN
from ringlog.client.protocol.owned_topics import DEAD_LETTERS, SCHEMAS, Ownership, owner_of
from ringlog.registry.history import is_tiered
from ringlog.storage.errors import DamagedState
from ringlog.storage.shell import shell_command

MAX_READS_FOR_HINTS = 200
"""Once all topics are found, older checkpoints are read only to point to deleted topics."""
MAX_NAMED = 20
_MOUNT_HINT = (
    "this command reads the store itself, and not through a broker, so run it where the brokers' "
    "object_store is mounted, or give its path on this machine with --from"
)


class Chosen(NamedTuple):
    """A topic, and the checkpoint that it is taken from."""

    saved: TopicBackup
    checkpoint: Checkpoint
    is_named: bool = True
    """False if it only comes along with the topic that it belongs to."""


def open_on_this_machine(url: str) -> ObjectStore:
    """Return the store that a command reads. Raises StoreFailed if its directory is absent."""
    store = open_store(url)
    if not checked_url(url).bucket:
        try:
            store.folders()
        except FileNotFoundError:
            cause = f"the store {url} does not exist on this machine"
            raise StoreFailed(cause, hint=_MOUNT_HINT) from None
        except OSError:
            pass  # a user may be allowed to read one backup, but not to list the others
    return store


def find_archive(
    url: str, cluster_id: str | None, pattern: str | None = None, *, target: Target | None = None
) -> Archive:
    """Return the backup of a cluster, or the only one that can be meant. Raises ImportRefused."""
    target_id = target.admin.describe_cluster().cluster_id if target else ""
    store = open_on_this_machine(url)
    if cluster_id and re.fullmatch(r"[\w-]+", cluster_id):
        named = Archive(store, cluster_id)  # the user may have no right to read the others
        if any(named.ascending()):
            return named
    found = [one for one in Archive.all_in(store) if any(one.ascending())]
    if not found:
        if checked_url(url).bucket:
            hint = "give the URL that the brokers had as object_store"
            raise ImportRefused(f"there is no backup in {url}", hint=hint)
        # The directory may be a mount point with nothing mounted.
        raise ImportRefused(f"there is no backup in {url} on this machine", hint=_MOUNT_HINT)
    # New brokers start their own backup at once. It cannot be meant until it has had a topic.
    meant = [one for one in found if one.cluster_id != target_id or _has_had(one, pattern)] or found
    if target and len(meant) > 1:
        # The target's own backup has the topics that an interrupted restore has opened.
        others = [one for one in meant if one.cluster_id != target_id]
        if len(others) == 1 and _is_being_restored(others[0], pattern, target):
            meant = others
    if cluster_id is None and len(meant) == 1:
        return meant[0]
    names = ", ".join(_summary(one, target_id) for one in found[:MAX_NAMED])
    raise ImportRefused(
        f"{url} holds backups of the clusters {names}",
        hint="choose one with --cluster; ringlog backup list shows what each holds",
    )


def is_unfinished(saved: TopicBackup, target: Target, name: str) -> bool:
    """Return True for a tiered topic whose restore under this name has begun, and not ended."""
    origin = RESTORE_ORIGIN + saved.topic_uuid.hex()
    return is_tiered(saved.config) and target.unfinished_origin(name).startswith(origin)


def _is_being_restored(archive: Archive, pattern: str | None, target: Target) -> bool:
    newest = History(archive, lambda _text: None).newest_intact()
    topics = _matching(newest, pattern) if newest else []
    return any(is_unfinished(one, target, one.name) for one in topics)


def _has_had(archive: Archive, pattern: str | None) -> bool:
    damage: list[str] = []
    history = History(archive, damage.append)
    for checkpoint in history.back_from(history.newest_intact()):
        if any(not one.is_being_restored for one in _matching(checkpoint, pattern)):
            return True
    return bool(damage)


def _summary(archive: Archive, target_id: str) -> str:
    newest = History(archive, lambda _text: None).newest_intact()
    whose = "the target's own, " if archive.cluster_id == target_id else ""
    state = "corrupt" if newest is None else f"last at {time_of(newest.time_ms)}"
    return f"{archive.cluster_id} ({whose}{state})"


def _matching(checkpoint: Checkpoint, pattern: str | None) -> list[TopicBackup]:
    return [one for one in checkpoint.topics if pattern is None or re.fullmatch(pattern, one.name)]


def sources_in(topics: Sequence[TopicBackup]) -> dict[str, TopicBackup]:
    """Return, by name, the topic together with which each of these is restored, if any."""
    ownership = Ownership(topics)
    by_name = {one.name: one for one in topics}
    sources = {}
    for one in topics:
        owner = owner_of(one)
        if not owner.kind.is_copied_with_owner:
            source = by_name.get(one.name.rpartition(SAVED_OFFSETS)[0])
        elif (source := ownership.owning(one.name)) is None and owner.kind is DEAD_LETTERS:
            source = by_name.get(owner.topic)  # its source was deleted and created again
        if source is not None:
            sources[one.name] = source
    return sources


class Selection:
    """Without a pattern, one checkpoint. With one, each topic's own last checkpoint."""

    def __init__(
        self, archive: Archive, at_ms: int | None, pattern: str | None, warn: Callable[[str], None]
    ) -> None:
        """Search the backup. Raises ImportRefused, StoreFailed or DamagedState."""
        self.archive = archive
        self.pattern = pattern
        self.topics: dict[str, Chosen] = {}
        self._at_ms = at_ms
        self._warn = warn
        self._history = History(archive, warn)
        self._deleted: dict[str, Chosen] = {}
        """For each name, the last deleted topic that had records and is not chosen."""
        self.checkpoint = self._history.at(at_ms)
        """The newest checkpoint that is used."""
        self.fallbacks: list[str] = []
        """Why a topic may come from an older checkpoint than the one that was meant."""
        self._unread = 0
        """The first damaged checkpoint that the search for deleted topics has passed over."""
        self._check_not_older()
        self._search()
        self._check_all_found()
        for name, one in self.topics.items():  # a checkpoint of format 4 may lack this
            self.topics[name] = one._replace(saved=one.saved.with_history_so_far())
        if pattern is not None:
            self.checkpoint = next(iter(self.topics.values())).checkpoint

    def checkpoints(self) -> list[Checkpoint]:
        """Return the checkpoints that are used, newest first."""
        used = {one.checkpoint.number: one.checkpoint for one in self.topics.values()}
        used[self.checkpoint.number] = self.checkpoint
        return [used[number] for number in sorted(used, reverse=True)]

    @cached_property
    def newest(self) -> Checkpoint:
        """The backup's newest intact checkpoint, whether or not it is used."""
        if self._at_ms is None and self.pattern is None:
            return self.checkpoint
        return History(self.archive, lambda _text: None).newest_intact() or self.checkpoint

    @property
    def is_secured(self) -> bool:
        """Whether the cluster required keys, at the time of the records or at the end."""
        return any(one.is_secured for one in (self.newest, *self.checkpoints()))

    def refuse_fallbacks(self) -> None:
        """Raise DamagedState if damage has led to an older checkpoint, and no time was given."""
        if self.fallbacks and self._at_ms is None:
            raise DamagedState(
                "; ".join(self.fallbacks[:MAX_NAMED]),
                path=self.archive.cluster_id,
                hint="nothing was changed; to accept this, add --skip-damaged, or choose with --at",
            )

    def add_followers(self) -> None:
        """Add what belongs to the chosen topics, from the same checkpoints."""
        for checkpoint in self.checkpoints():
            sources = sources_in(checkpoint.topics)
            count = None
            while count != len(self.topics):  # a follower may have followers
                count = len(self.topics)
                for one in checkpoint.topics:
                    owner = self.topics.get(sources[one.name].name) if one.name in sources else None
                    if owner is not None and owner.checkpoint is checkpoint:
                        self.topics.setdefault(one.name, Chosen(one, checkpoint, is_named=False))

    def registries(self) -> list[Chosen]:
        """Return the topics with schemas in the checkpoints that are used, each from its newest."""
        found: dict[bytes, Chosen] = {}
        for checkpoint in self.checkpoints():
            for one in checkpoint.topics:
                if owner_of(one).kind is SCHEMAS and (one.done is None or one.offsets):
                    found.setdefault(one.topic_uuid, Chosen(one, checkpoint, is_named=False))
        return list(found.values())

    def problems(self) -> Iterator[str]:
        """Describe each checkpoint that is used but not complete."""
        if any(one.is_of_standby for one in self.checkpoints()):
            yield (
                "a mirror's standby wrote this backup, so it lacks what the mirror had not copied, "
                "and may hold part of a transaction; a standby cannot tell whether producers use "
                "transactions, so back up the primary if they do"
            )
        for one in self.checkpoints():
            if one.problems:
                text = f"checkpoint {one.number} is not complete, so a part of it is older, and it "
                text += f"may hold part of a transaction: {'; '.join(one.problems)}"
                if one.complete_ms:
                    text += f". The last complete one is --at {time_of(one.complete_ms)}"
                yield text

    def point_to_deleted(self) -> None:
        """Name the deleted topics that the user may have meant. Raises ImportRefused if likely."""
        texts = []
        for name, (saved, checkpoint, _) in self._deleted.items():
            chosen = self.topics.get(name)
            text = f"{'an earlier' if chosen else 'the deleted'} topic {name!r} had up to "
            text += f"{saved.offsets:,} records; restore it with --topics {name} "
            text += f"--at {time_of(checkpoint.time_ms)}"
            if chosen and not chosen.saved.offsets and self.pattern and self._at_ms is None:
                raise ImportRefused(
                    f"topic {name!r} is empty in its last checkpoint, but {text}",
                    hint="nothing was changed; for the empty topic, add --at now",
                )
            texts.append(text)
        if len(texts) > MAX_NAMED:
            texts[MAX_NAMED:] = ["ringlog backup list --cluster ID shows more deleted topics"]
        for text in texts:
            self._warn(text)

    def _check_not_older(self) -> None:
        """Note if the next checkpoint is damaged, so that it may be the one that was meant."""
        found = self.checkpoint
        if self._at_ms != found.time_ms and self._history.is_damaged(found.number + 1):
            self._fall_back("everything", found.number + 1, found)

    def _fall_back(self, what: str, damaged: int, used: Checkpoint) -> None:
        self.fallbacks.append(
            f"checkpoint {damaged} is missing or corrupt, so {what} comes from the older "
            f"checkpoint {used.number} (--at {time_of(used.time_ms)})"
        )

    def _search(self) -> None:
        names = self._plain_names()
        if self.pattern is None:
            self.topics = {one.name: Chosen(one, self.checkpoint) for one in self.checkpoint.topics}
        link = self.checkpoint.number
        for count, checkpoint in enumerate(self._history.back_from(self.checkpoint)):
            if checkpoint.number != link:
                self._pass_over(link)
            link = checkpoint.link
            is_all_found = self.pattern is None or (names and self.topics.keys() >= set(names))
            if count > MAX_READS_FOR_HINTS and is_all_found:
                when = time_of(checkpoint.time_ms)
                self._warn(
                    f"for topics deleted before {when}, see ringlog backup list --cluster ID"
                )
                return
            for saved in _matching(checkpoint, self.pattern):
                # A cluster also backs up a topic that is being restored into it. Such a partial
                # copy must not hide the complete one when the restore is run again.
                if not saved.is_being_restored:
                    self._consider(Chosen(saved, checkpoint))
        if self._history.is_damaged(link):
            self._pass_over(link)

    def _pass_over(self, number: int) -> None:
        """Note a damaged checkpoint, which was the last one of some deleted topic."""
        self._unread = self._unread or number
        text = f"checkpoint {number} is missing or corrupt, and may be the last one of some topic"
        if self.pattern is not None and not self._plain_names():
            self.fallbacks.append(f"{text} that matches")
        else:
            self._warn(text)

    def _consider(self, found: Chosen) -> None:
        name = found.saved.name
        chosen = self.topics.get(name)
        if chosen is None:
            is_taken = self.pattern is not None and not self._has_lost_its_owner(found)
        else:
            is_taken = chosen.saved.is_being_restored
        if is_taken:
            self.topics[name] = found
            if self._unread:
                self._fall_back(f"topic {name!r}", self._unread, found.checkpoint)
        elif found.saved.offsets and not (chosen and _is_same(chosen.saved, found.saved)):
            self._deleted.setdefault(name, found)

    def _has_lost_its_owner(self, found: Chosen) -> bool:
        """Return True for a companion that would deliver to a later topic of its owner's name."""
        owner = owner_of(found.saved)
        chosen = self.topics.get(owner.topic)
        if chosen is None or not owner.kind.is_deleted_with_owner:
            return False
        return not any(_is_same(one, chosen.saved) for one in found.checkpoint.topics)

    def _plain_names(self) -> list[str]:
        """Return the names in a pattern such as `a|b`, or nothing for any other pattern."""
        text = (self.pattern or "").replace("\\.", ".")
        return text.split("|") if re.fullmatch(r"[\w.|-]+", text) else []

    def _check_all_found(self) -> None:
        if self.pattern is None:
            return
        for part in _alternatives(self.pattern):
            if not any(re.fullmatch(part, name) for name in self.topics):
                if self._unread:
                    raise DamagedState(
                        f"the checkpoint is missing or corrupt, and no intact one has a topic that "
                        f"matches {part!r}",
                        path=self.archive.checkpoint_key(self._unread),
                    )
                when = "" if self._at_ms is None else f" up to {time_of(self._at_ms)}"
                raise ImportRefused(
                    f"the backup has no checkpoint{when} with a topic that matches {part!r}",
                    hint="see "
                    + shell_command("ringlog backup list", cluster=self.archive.cluster_id),
                )


def _alternatives(pattern: str) -> list[str]:
    """Split a list such as `a|b` or `shop-(a|b)` into patterns, each of which must find a topic."""
    text = r"(?:[\w.-]|\\[.-])*"
    if found := re.fullmatch(rf"\^?({text})\((?:\?:)?({text}(?:\|{text})+)\)({text})\$?", pattern):
        prefix, choices, suffix = found.groups()
        return [prefix + choice + suffix for choice in choices.split("|")]
    return [pattern] if re.search(r"[(\[]|\\\|", pattern) else pattern.split("|")


def _is_same(one: TopicBackup, other: TopicBackup) -> bool:
    return one.topic_uuid == other.topic_uuid
