"""Makes the standby's topics, settings and partition counts follow the primary's.

Each call takes one step for every topic, based on two surveys, and the next surveys show the
result. A topic is marked as mirrored on the primary before its copy is created, so every topic
that a standby can take over is one that the primary stops writing.
"""

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec import structs

from ringlog.client.errors import (
    InvalidArgument,
    InvalidPartitions,
    MirrorConflict,
    RinglogError,
    StaleTopic,
    TopicExists,
    UnknownTopic,
)
from ringlog.client.network.requests import AT_CONTROLLER, AtLeader
from ringlog.client.protocol.messages import (
    LATEST,
    DeleteTopicRequest,
    Done,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
)
from ringlog.client.protocol.mirror import (
    LINEAGE_SETTING,
    Lineage,
    MirrorTopicRequest,
    Site,
    SiteTopic,
    as_setting,
    lineage_of,
)
from ringlog.client.protocol.owned_topics import (
    DEAD_LETTER_OF,
    DEAD_LETTERS,
    DELETED_SOURCE,
    SCHEMAS,
    Ownership,
    dead_letter_owner,
    owner_of,
    progress_of,
)
from ringlog.registry.history import is_tiered
from ringlog.services.mirror.records import Route
from ringlog.services.mirror.sites import CHANGE_TIMEOUT_MS, SiteClient, Survey, log

DEFAULT_REPLICAS = 3


class TopicPlan(NamedTuple):
    """What one step found."""

    routes: list[Route]
    """The topics whose records can be copied now."""
    outdated: list[Route]
    """The copies that missed a promotion, and need a failback first."""
    problems: dict[str, str]
    """Why a selected topic is not being copied, by name."""
    is_complete: bool
    """Whether nothing was left to change."""


def check_pattern(pattern: str) -> None:
    """Raise InvalidArgument unless `pattern` is a regular expression."""
    try:
        re.compile(pattern)
    except re.error as error:
        raise InvalidArgument(
            f"--topics {pattern!r} is not a regular expression: {error}",
            hint="for example 'orders|payments' or 'shop\\..*'",
        ) from None


def dead_letter_source(topic: SiteTopic, survey: Survey) -> tuple[SiteTopic | None, str]:
    """Return the topic and the group whose dead letters a topic holds, or (None, "")."""
    owner = owner_of(topic)
    if owner.kind is not DEAD_LETTERS:
        return None, ""
    sources = (one for one in survey.topics.values() if one.topic_uuid.hex() == owner.uuid_hex)
    return next(sources, None), owner.group_id


def selected(source: Survey, pattern: str) -> Iterator[SiteTopic]:
    """Yield the topics that match or are mirrored already, with the topics that they own.

    The schemas are always among them, because any record may hold the id of one. Tiered topics
    cannot be mirrored.
    """
    topics = []
    names = set()
    for topic in source.topics.values():
        lineage = lineage_of(topic.config)
        if lineage is not None and lineage.state == "saved":
            continue
        if is_tiered(topic.config):
            continue
        topics.append(topic)
        # A companion is never chosen alone, because its copy waits for that of its topic.
        is_chosen = re.fullmatch(pattern, topic.name) and not progress_of(topic.name, topic.config)
        if lineage is not None or is_chosen or owner_of(topic).kind is SCHEMAS:
            names.add(topic.name)
    owned = Ownership(topics).followers(names, lambda kind: kind.is_copied_with_owner)
    names.update(topic.name for topic in owned)
    return (topic for topic in topics if topic.name in names)


def tiered_refusals(source: Survey, pattern: str) -> dict[str, str]:
    """Return the topics that would be selected if they were not tiered, each with its refusal."""
    tiered = [topic for topic in source.topics.values() if is_tiered(topic.config)]
    if not tiered:
        return {}
    names = [topic.name for topic in selected(source, pattern)]
    owned = Ownership(source.topics.values()).followers(names, lambda one: one.is_copied_with_owner)
    return {
        one.name: f"topic {one.name!r} is tiered, and cannot be mirrored (leave it out with "
        "mirror run --topics, and rely on its backup)"
        for one in tiered
        if one in owned or re.fullmatch(pattern, one.name)
    }


def conflict(site: SiteClient, topic: SiteTopic, copy: SiteTopic | None) -> str:
    """Return why the target's topic of the same name cannot become the copy, or ""."""
    if copy is None:
        return ""
    ours, theirs = lineage_of(topic.config), lineage_of(copy.config)
    if theirs is not None:
        if ours is not None and ours.origin == theirs.origin:
            return ""
        why = "is a copy of another topic of that name"
    elif _has_records(site, copy):
        why = "already holds other records"
    elif copy.partitions > topic.partitions:
        why = "has more partitions than the source's"
    else:
        return ""
    other_way = ", or leave it out with --topics" if ours is None else ""
    if owner_of(topic).kind is SCHEMAS:
        why += ", so the schema ids in copied records would mean other schemas there"
        other_way = ""
    return (
        f"topic {topic.name!r} on the target {why} (read what you need, then delete it there"
        f"{other_way})"
    )


def _has_records(site: SiteClient, topic: SiteTopic) -> bool:
    rows = [
        ListOffsetsPartition(topic.name, topic.topic_uuid, number, LATEST)
        for number in range(topic.partitions)
    ]
    responses = site.client.call_all(
        [
            (AtLeader(row.topic, row.partition), ListOffsetsRequest([row], uncommitted=True))
            for row in rows
        ],
        timeout_ms=CHANGE_TIMEOUT_MS,
    )
    return any(one.expect(ListOffsetsResponse).results[0].offset != 0 for one in responses)


def change(site: Site, topic: SiteTopic, config: dict[str, str | None]) -> MirrorTopicRequest:
    """Return the request that applies `config`, or grows the topic to its count if it is empty."""
    return MirrorTopicRequest(
        *(site.version, topic.name, topic.topic_uuid, topic.partitions),
        *(topic.replication_factor, config, CHANGE_TIMEOUT_MS),
    )


def set_lineage(site: Site, topic: SiteTopic, lineage: Lineage) -> MirrorTopicRequest:
    """Return the request that stores a topic's lineage."""
    return change(site, topic, {LINEAGE_SETTING: as_setting(lineage)})


def sync_topics(
    source: SiteClient, target: SiteClient, here: Survey, there: Survey, held: Collection[str] = ()
) -> TopicPlan:
    """Take the next step for every selected topic but those `held`, based on the two surveys."""
    routes, outdated = [], []
    problems = tiered_refusals(here, here.record.topics)
    marks, changes, emptied = [], [], []
    for topic in (one for one in selected(here, here.record.topics) if one.name not in held):
        ours, copy = lineage_of(topic.config), there.topics.get(topic.name)
        theirs = None if copy is None else lineage_of(copy.config)
        if why := conflict(target, topic, copy):
            problems[topic.name] = why
        elif ours is None or ours.state != "mirrored":
            lineage = ours or Lineage(topic.topic_uuid.hex(), here.record.epoch)
            marks.append(
                set_lineage(here.record, topic, structs.replace(lineage, state="mirrored"))
            )
        elif copy and theirs and theirs.promotions != ours.promotions:
            outdated.append(Route(topic, copy, ours.origin))
        elif copy and _has_lost_records(copy, here, there):
            emptied.append(copy)
        else:
            changes += copy_changes(topic, copy, here, there)
            routes += [Route(topic, copy, ours.origin)] if copy and theirs else []
    changes += _deletions(here, there, held)
    for name, error in (source.change_topics(marks) | target.change_topics(changes)).items():
        # With these errors, a second mirror was faster. The next survey shows its change.
        if not isinstance(error, MirrorConflict | TopicExists | InvalidPartitions):
            problems[name] = f"topic {name!r} cannot be mirrored: {error}"
    for copy in emptied:
        log.warning("the in-memory copy of topic %r was lost in a restart; copying anew", copy.name)
        try:
            delete_topic(target, copy, there.record.version)
        except RinglogError as error:
            problems[copy.name] = f"topic {copy.name!r} cannot be copied anew: {error}"
    return TopicPlan(
        routes, outdated, problems, not (marks or changes or outdated or emptied or held)
    )


def delete_topic(site: SiteClient, topic: SiteTopic, site_version: int | None = None) -> None:
    """Delete a topic, unless a second mirror has deleted or replaced it already."""
    request = DeleteTopicRequest(topic.name, topic.topic_uuid, CHANGE_TIMEOUT_MS, site_version)
    with suppress(UnknownTopic, StaleTopic):
        site.client.call(AT_CONTROLLER, request, timeout_ms=CHANGE_TIMEOUT_MS).expect(Done)


def _has_lost_records(copy: SiteTopic, here: Survey, there: Survey) -> bool:
    """Return True if a restart made an in-memory copy skip offsets that the source still uses."""
    return any(
        there.partitions[key].lost_below > here.partitions[key].log_start
        for key in ((copy.name, number) for number in range(copy.partitions))
        if key in here.partitions and key in there.partitions
    )


def copy_changes(
    topic: SiteTopic, copy: SiteTopic | None, here: Survey, there: Survey
) -> list[MirrorTopicRequest]:
    """Return the next request that makes `copy` like `topic`, if it is not."""
    config: dict[str, str | None] = dict(topic.config)
    if (ours := lineage_of(topic.config)) is not None:
        theirs = None if copy is None else lineage_of(copy.config)
        wanted = structs.replace(ours, copy=theirs and theirs.copy)
        stored = copy.config[LINEAGE_SETTING] if copy and wanted == theirs else None
        config[LINEAGE_SETTING] = stored or as_setting(wanted)
    owner, group_id = dead_letter_source(topic, here)
    if owner is not None and owner.name in there.topics:
        config[DEAD_LETTER_OF] = dead_letter_owner(there.topics[owner.name].topic_uuid, group_id)
    elif owner is not None:  # the rules for its source's name must apply there too
        config[DELETED_SOURCE] = owner.name
    if copy is None:
        factor = min(topic.replication_factor, len(there.brokers))
        factor = factor if factor > DEFAULT_REPLICAS else -1
        new = structs.replace(topic, topic_uuid=b"", replication_factor=factor)
        log.info("creating the copy of topic %s", topic.name)
        return [change(there.record, new, config)]
    names = {*config, *copy.config}
    if changed := {n: config.get(n) for n in names if config.get(n) != copy.config.get(n)}:
        return [change(there.record, copy, changed)]
    if copy.partitions < topic.partitions:
        return [change(there.record, structs.replace(copy, partitions=topic.partitions), {})]
    return []


def _deletions(here: Survey, there: Survey, held: Collection[str]) -> Iterator[MirrorTopicRequest]:
    """Report the copies whose topic the primary no longer has, and note that in their lineage."""
    for copy, lineage in there.mirrored():
        if copy.name in held:
            continue
        topic = here.topics.get(copy.name)
        original = None if topic is None else lineage_of(topic.config)
        if lineage.state == "mirrored" and (original is None or original.origin != lineage.origin):
            text = "topic %r was deleted on the source, or never reached it; its copy is kept"
            log.warning(text, copy.name)
            yield set_lineage(there.record, copy, structs.replace(lineage, state="deleted"))
