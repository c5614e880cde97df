"""The pages that list, create, change and delete topics."""

from starlette.responses import Response

from ringlog.broker.config.topic import FIXED_AT_CREATION, IMPLEMENTED, SETTINGS
from ringlog.client import InvalidArgument, RinglogError
from ringlog.services.console.findings import plural
from ringlog.services.console.overview import TopicRow, in_parallel, topic_row
from ringlog.services.console.visit import Outcome, Visit, url

SCHEDULED_SHOWN = 200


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
    name, total = visit.text("topic"), visit.required_number("total")
    confirmed_uuid(visit)
    visit.admin.add_partitions(name, total)
    text = f"Topic {name} now has {total} partitions."
    return Outcome(text, url("topics", name, "partitions"))


def settings(visit: Visit) -> Response:
    """Show a topic's settings."""
    topic = described(visit)
    return visit.render("topic_settings", topic=topic, settings=SETTINGS, fixed=FIXED_AT_CREATION)


def alter(visit: Visit) -> Outcome:
    """Apply only the settings that the user edited, so that concurrent changes are kept."""
    topic = visit.text("topic")
    changes = {
        name: visit.text(name) or None
        for name in SETTINGS
        if name in visit.fields and visit.text(name) != visit.text(f"was.{name}")
    }
    if not changes:
        return Outcome("No setting was changed.", url("topics", topic, "settings"))
    confirmed_uuid(visit)
    visit.admin.alter_topic(topic, changes)
    listed = ", ".join(f"{name} to {value or 'its default'}" for name, value in changes.items())
    return Outcome(f"Set {listed} for topic {topic}.", url("topics", topic, "settings"))


def delete_form(visit: Visit) -> Response:
    """Ask for confirmation before deleting a topic."""
    topic = described(visit)
    name = topic.info.name
    most = topic.records + sum(row.held_back for row in topic.info.partitions)
    amount = f"up to {plural(most, 'record')}" if most else "no records"
    if topic.unavailable:
        down = plural(topic.unavailable, "unavailable partition")
        amount = f"an unknown number of records in {down}, and {amount} elsewhere"
    return visit.render(
        "confirm",
        title=f"Delete topic {name}",
        effect=f"This deletes the topic, which has {amount}.",
        topic_uuid=topic.info.topic_uuid,
        name=name,
        back=url("topics", name),
    )


def delete(visit: Visit) -> Outcome:
    """Delete a topic."""
    name = visit.text("topic")
    visit.require_confirmation(name)
    visit.admin.delete_topic(name, topic_uuid=confirmed_uuid(visit))
    return Outcome(f"Deleted topic {name}.", url("topics"))
