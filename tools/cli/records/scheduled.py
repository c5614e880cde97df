"""`ringlog scheduled`: add, list and cancel records that are delivered later."""

import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager

import click

from ringlog.client import BatchProducer
from ringlog.client.admin.scheduled import ScheduledRecord
from ringlog.client.protocol.scheduled import SUFFIX
from ringlog.tools.cli.confirmation import confirm, yes_option
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    bootstrap_option,
    json_option,
    open_admin,
    time_ms,
)
from ringlog.tools.cli.output import (
    TERMINAL_ROWS,
    TablePages,
    escape_text,
    listing_limit,
    print_json,
    say,
    timestamp_text,
    without_delivery_errors,
)

SHOWN_BYTES = 200


@click.group(name="scheduled")
def command() -> None:
    """Add, list and cancel records that are delivered later."""


@contextmanager
def _producer(servers: str | None) -> Iterator[BatchProducer]:
    """Each command waits for its deliveries, and so reports a failure itself."""
    with (
        without_delivery_errors(),
        BatchProducer(servers, bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS) as producer,
    ):
        yield producer


@command.command()
@click.argument("topic")
@click.argument("value")
@click.option(
    "--at",
    required=True,
    type=time_ms,
    metavar="TIME",
    help="When to deliver it, such as +15m or 2026-01-31T08:00.",
)
@click.option("--key", help="The delivered record's key.")
@click.option("--id", "record_id", help="Replaces a pending record with this id. Default: random.")
@bootstrap_option
def add(
    topic: str,
    value: str,
    at: int,
    *,
    key: str | None,
    record_id: str | None,
    bootstrap_servers: str | None,
) -> None:
    """Schedule one record, and print its id."""
    with _producer(bootstrap_servers) as producer:
        content = os.fsencode(value), None if key is None else os.fsencode(key)
        delivery = producer.schedule(topic, *content, deliver_at=at, id=record_id)
        delivery.result()
    click.echo(escape_text(delivery.id))


@command.command(name="list")
@click.argument("topic")
@click.option(
    "--max",
    "most",
    type=click.IntRange(min=1),
    help=f"How many to list. Default: all, or {TERMINAL_ROWS} in a terminal's table.",
)
@bootstrap_option
@json_option
def list_all(topic: str, most: int | None, bootstrap_servers: str | None, *, as_json: bool) -> None:
    """List the pending records, by due time."""
    limit = listing_limit(most, as_json=as_json)
    table = TablePages(("id", "due", "key", "value"))
    count = 0

    def show(one: ScheduledRecord) -> bool:
        nonlocal count
        count += 1
        if count > limit:
            return False
        if as_json:
            content = {"key": _text(one.key), "value": _text(one.value)}
            print_json({"id": one.id, "deliver_at_ms": one.deliver_at_ms, **content})
        else:
            due = timestamp_text(one.deliver_at_ms)
            table.add((one.id, due, _text(one.key) or "", _text(one.value[:SHOWN_BYTES])))
        return True

    with open_admin(bootstrap_servers) as admin:
        admin.scan_scheduled(topic, show)
    if not as_json:
        table.finish()
    if count > limit:
        say(f"more than {limit} records are pending; --max lists more")


def _text(data: bytes | None) -> str | None:
    return None if data is None else data.decode(errors="backslashreplace")


@command.command()
@click.argument("topic")
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@yes_option
@bootstrap_option
def cancel(topic: str, ids: tuple[str, ...], bootstrap_servers: str | None) -> None:
    """Cancel records. An id that is not pending is ignored."""
    confirm(
        f"Cancel these scheduled records of {topic}?", lambda: [f"would cancel {', '.join(ids)}"]
    )
    with _producer(bootstrap_servers) as producer:
        for delivery in [producer.cancel_scheduled(topic, one) for one in ids]:
            delivery.result()
    say("cancelled, unless already due")


@command.command()
@click.argument("topic")
@bootstrap_option
def prepare(topic: str, bootstrap_servers: str | None) -> None:
    """Create the companion topic, through which Kafka producers schedule records."""
    with _producer(bootstrap_servers) as producer:
        # Cancelling an unused id creates the companion, and waits until it accepts writes.
        producer.cancel_scheduled(topic, uuid.uuid4().hex).result()
    click.echo(escape_text(topic + SUFFIX))
