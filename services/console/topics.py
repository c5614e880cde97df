"""The pages that list, create, change and delete topics."""

import itertools
import json
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec
from starlette.responses import Response

from ringlog.broker.config.topic import (
    FIXED_AT_CREATION,
    IMPLEMENTED,
    SETTINGS,
)
from ringlog.client import InvalidArgument, RinglogError, UnknownTopic
from ringlog.client.errors import InvalidConfig, NotAuthorized, some_of
from ringlog.client.protocol.scheduled import SUFFIX as SCHEDULED_SUFFIX
from ringlog.client.topic_info import TopicInfo
from ringlog.services.console.findings import plural
from ringlog.services.console.lag_text import loss_text
from ringlog.services.console.overview import TopicRow, in_parallel, topic_row
from ringlog.services.console.visit import Outcome, Visit, url, whole_number

SCHEDULED_SHOWN = 200
SMALL_RISE = 10
"""A loss may exceed the confirmed count by a tenth, or by this many records, as on a busy topic."""


class _Loss(NamedTuple):
    """What new settings delete. The user accepts `text`, which has no count that could change."""

    text: str
    counts: list[str]
    losses: Mapping[str, int] = {}
    """The records that each group would lose at once."""


def described(visit: Visit) -> TopicRow:
    """Describe the topic that the address names."""
    name = visit.text("topic")
    sampled = visit.session.monitor.latest().topics.get(name)
    return topic_row(visit.admin.describe_topic(name), sampled.rate if sampled else 0)


def confirmed_uuid(visit: Visit) -> bytes:
    """Return the topic's id. Raise InvalidArgument if the form was shown for an earlier topic."""
    topic = visit.admin.describe_topic(visit.text("topic"))
    if visit.text("topic_uuid") not in {"", topic.topic_uuid.hex()}:  # a script saw no form
        raise InvalidArgument(
            f"topic {topic.name} was deleted and created again, so nothing was changed",
            hint="this page now shows the new topic; check it before you try again",
        )
    return topic.topic_uuid


def listing(visit: Visit) -> Response:
    """List the topics whose names contain the search text."""
    wanted = visit.text("search").lower()
    topics = visit.session.monitor.latest().topics
    rows = [row for name, row in topics.items() if wanted in name.lower()]
    return visit.render("topics", page=visit.page(rows))


def create_form(visit: Visit) -> Response:
    """Show the form for a new topic."""
    return visit.render("topic_create", settings=IMPLEMENTED)


def create(visit: Visit) -> Outcome:
    """Create a topic."""
    made = visit.admin.create_topic(
        visit.text("name"),
        visit.required_number("partitions"),
        visit.number("replication_factor"),
        {name: visit.text(name) for name in SETTINGS if visit.text(name)},
    )
    text = f"Created topic {made.name} with {plural(made.partitions, 'partition')}."
    return Outcome(text, url("topics", made.name), made.warnings)


def scheduled(visit: Visit) -> Response:
    """Show the scheduled records that are due first."""
    topic = described(visit)
    found = visit.admin.list_scheduled(topic.info.name, SCHEDULED_SHOWN)
    return visit.render("scheduled", topic=topic, page=visit.page(found), most=SCHEDULED_SHOWN)


def partitions(visit: Visit) -> Response:
    """Show a page of partitions, and ask each follower how far its log reaches."""
    topic = described(visit)
    page = visit.page(topic.info.partitions)
    brokers = visit.session.monitor.latest().brokers
    reachable = {broker.broker_id for broker in brokers if broker.connected}
    digests = in_parallel(
        lambda replica: visit.admin.digest_replica(topic.info.name, *replica),
        [
            (row.partition, broker_id)
            for row in page.rows
            for broker_id in row.replicas
            if broker_id in reachable and broker_id != row.leader and row.high_watermark >= 0
        ],
    )
    ends = {row.partition: row.high_watermark + row.held_back for row in page.rows}
    lags = {
        replica: max(0, ends[replica[0]] - digest.log_end)
        for replica, digest in digests.items()
        if not isinstance(digest, RinglogError)
    }
    return visit.render("topic_partitions", topic=topic, page=page, lags=lags)


def add_partitions(visit: Visit) -> Outcome:
    """Increase a topic's partition count."""
    name, total = (
        visit.text("topic"),
        whole_number(visit.text("total"), "the new number of partitions"),
    )
    confirmed_uuid(visit)
    visit.admin.add_partitions(name, total, force=bool(visit.text("force")))
    text = f"Topic {name} now has {total} partitions."
    return Outcome(text, url("topics", name, "partitions"))


def settings(visit: Visit) -> Response:
    """Show a topic's settings."""
    topic = described(visit)
    loss = _Loss("", [])
    with suppress(RinglogError):  # the page already shows why the changes are invalid
        loss = _loss(visit, _changes(visit)) if visit.form else loss
    return visit.render(
        "topic_settings",
        topic=topic,
        settings=SETTINGS,
        fixed=FIXED_AT_CREATION,
        loss=loss,
        losses=json.dumps(loss.losses),
    )


def _changes(visit: Visit) -> dict[str, str | None]:
    return {
        name: visit.text(name) or None
        for name in SETTINGS
        if name in visit.fields and visit.text(name) != visit.text(f"was.{name}")
    }


def _loss(visit: Visit, changes: Mapping[str, str | None]) -> _Loss:
    """Say what the changes would delete. Raises the error with which they would be refused."""
    try:
        preview = visit.admin.preview_alter(visit.text("topic"), changes)
    except InvalidConfig, NotAuthorized, UnknownTopic:
        raise
    except RinglogError as error:
        return _Loss("this change may delete records that cannot be counted", [error.cause])
    rules = list(preview.rules)
    if losers := [name for name, count in preview.losses.items() if count]:
        rules.append(f"{some_of(losers)} would lose unprocessed records")
    counts = [f"Up to {plural(preview.records, 'record')} would be deleted now."]
    counts += _loss_lines(preview.losses, preview.later_losses)
    return _Loss(", and ".join(rules), counts, preview.losses)


def _loss_lines(losses: Mapping[str, int], later_losses: Mapping[str, int]) -> list[str]:
    return [
        f"Group {name} would lose {loss_text(count, later_losses.get(name, 0))}."
        for name, count in losses.items()
    ]


def _check_confirmed(visit: Visit, losses: Mapping[str, int], arrived: int = 0) -> None:
    """Raise InvalidArgument if a group would lose clearly more than the form has shown.

    `arrived` counts the records that the user has agreed to delete without seeing them.
    """
    if not visit.text("losses"):
        return  # a script saw no form
    try:
        shown = msgspec.json.decode(visit.text("losses"), type=dict[str, int])
    except msgspec.DecodeError:
        raise InvalidArgument("the form is incomplete", hint="reload the page") from None
    for name, count in losses.items():
        confirmed = shown.get(name, 0)
        most = confirmed + max(SMALL_RISE, confirmed // 10) + arrived
        if confirmed >= 0 and not 0 <= count <= most:
            raise InvalidArgument(
                f"nothing was changed, because group {name} would now lose {loss_text(count)}, "
                f"and not {confirmed:,}",
                hint="check the new counts, and confirm again",
            )


def alter(visit: Visit) -> Outcome:
    """Apply only the settings that the user edited, so that concurrent changes are kept."""
    topic = visit.text("topic")
    if not (changes := _changes(visit)):
        return Outcome.unchanged("no setting was edited", url("topics", topic, "settings"))
    confirmed_uuid(visit)
    loss = _loss(visit, changes)
    if loss.text and visit.text("accepted") != loss.text:
        hint = "confirm that, and save again"
        raise InvalidArgument(f"nothing was saved yet: {loss.text}", hint=hint)
    _check_confirmed(visit, loss.losses)
    visit.admin.alter_topic(topic, changes, accept_loss=bool(loss.text))
    listed = ", ".join(f"{name} to {value or 'its default'}" for name, value in changes.items())
    return Outcome(f"Set {listed} for topic {topic}.", url("topics", topic, "settings"))


def delete_form(visit: Visit) -> Response:
    """Ask for confirmation before deleting a topic."""
    topic = described(visit)
    name = topic.info.name
    ends = _ends_text(visit, topic.info)  # before the count, so that it covers no more than that
    most = topic.records + sum(row.held_back for row in topic.info.partitions)
    amount = f"up to {plural(most, 'record')}" if most else "no records"
    if topic.unavailable:
        down = plural(topic.unavailable, "unavailable partition")
        amount = f"an unknown number of records in {down}, and {amount} elsewhere"
    losses = {}
    try:
        losses = _count_backlogs(visit, topic.info)
        consequences = _loss_lines(losses, {})
    except RinglogError as error:  # a broken cluster must not prevent a deletion
        consequences = [f"Its groups are unknown: {error.cause}"]
    return visit.render(
        "confirm",
        consequences=consequences,
        losses=json.dumps(losses),
        title=f"Delete topic {name}",
        effect=f"This deletes the topic, which has {amount}{_scheduled_text(visit, name)}.",
        previewed=ends,
        is_growing=visit.text("previewed") not in {"", ends},
        topic_uuid=topic.info.topic_uuid,
        name=name,
        back=url("topics", name),
    )


def _count_backlogs(visit: Visit, topic: TopicInfo) -> dict[str, int]:
    ends = {row.partition: row.high_watermark + row.held_back for row in topic.partitions}
    return visit.admin.count_losses(topic, ends)


def _scheduled_text(visit: Visit, name: str) -> str:
    seen = itertools.count()
    try:
        visit.admin.scan_scheduled(name, lambda _record: next(seen))
    except RinglogError:  # the user may be allowed to delete what they cannot read
        return ", and any scheduled records, which could not be counted"
    return f", and {plural(count, 'scheduled record')}" if (count := next(seen)) else ""


def _ends_text(visit: Visit, topic: TopicInfo) -> str:
    """Return a text that changes when a record is sent to a topic, or scheduled for it."""
    rows = topic.partitions
    with suppress(UnknownTopic, NotAuthorized):
        rows += visit.admin.describe_topic(topic.name + SCHEDULED_SUFFIX).partitions
    return str(sum(row.high_watermark + row.held_back for row in rows))


def delete(visit: Visit) -> Outcome:
    """Delete a topic, unless it has records that the confirmation did not count."""
    name = visit.text("topic")
    visit.require_confirmation(name)
    topic_uuid = confirmed_uuid(visit)
    topic = visit.admin.describe_topic(name)
    ends = _ends_text(visit, topic)
    if visit.text("previewed") not in {"", ends} and not visit.text("growing"):
        raise InvalidArgument(
            "nothing was deleted, because the topic has changed since it was counted",
            hint="check the new count, and confirm again",
        )
    losses = {}
    with suppress(RinglogError):  # as in the form
        losses = _count_backlogs(visit, topic)
    previewed = visit.text("previewed")
    _check_confirmed(
        visit, losses, max(0, int(ends) - int(previewed)) if previewed.isdecimal() else 0
    )
    visit.admin.delete_topic(name, topic_uuid=topic_uuid)
    return Outcome(f"Deleted topic {name}.", url("topics"))
