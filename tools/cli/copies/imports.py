"""`ringlog import`: copy topics and group offsets from another system."""

import math
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ringlog.archive.target import Target, Topic, refusal_without_keys
from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.config import ClientConfig, bootstrap_addresses
from ringlog.client.runtime.credentials import credentials_from
from ringlog.tools.cli.copies.import_schemas import Schemas
from ringlog.tools.cli.exits import Exit
from ringlog.tools.cli.options import (
    BOOTSTRAP_TIMEOUT_MS,
    Brokers,
    context_option,
    json_option,
    pattern,
    require_extra,
)
from ringlog.tools.cli.output import print_json, print_table, say
from ringlog.tools.cli.start_order import retry_outages
from ringlog.tools.launch.repeated_options import AnyPattern, LastOne, LastServers
from ringlog.tools.launch.signals import TERMINATION_SIGNALS, interrupted_by

if TYPE_CHECKING:
    from ringlog.services.kafka_import.importer import KafkaImport, TopicSummary

PASS_INTERVAL_S = 1
PROGRESS_INTERVAL_S = 2

_ADDRESSES = "HOST:PORT[,...]"


@click.group(name="import")
def command() -> None:
    """Copy topics and group offsets into ringlog, with the same offsets."""


@command.command()
@click.option(
    "--source",
    cls=LastServers,
    required=True,
    metavar=_ADDRESSES,
    help="Kafka's bootstrap addresses.",
)
@click.option(
    "--target",
    cls=Brokers,
    required=True,
    metavar=_ADDRESSES,
    help="ringlog's addresses, as for -b elsewhere.",
)
@click.option(
    "--source-config",
    cls=LastOne,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="A Java or librdkafka client's properties file, for TLS (with PEM files) and SASL.",
)
@click.option(
    "--credentials", metavar="FILE", help="Key file for the target. Default: $RINGLOG_CREDENTIALS."
)
@context_option
@click.option(
    "--topics",
    cls=AnyPattern,
    default=".*",
    metavar="PATTERN",
    type=pattern,
    help="Copy the topics whose whole name matches this regular expression. Default: all.",
)
@click.option(
    "--groups",
    cls=AnyPattern,
    default=".*",
    metavar="PATTERN",
    type=pattern,
    help="Copy the offsets of the groups that match, in those topics. Default: all.",
)
@click.option(
    "--source-registry",
    "--schema-registry",
    metavar="URL",
    help="Also copy this schema registry, with its ids. Needs the extra `schemas`.",
)
@click.option(
    "--without-schemas",
    is_flag=True,
    help="Do not check for schema ids, because the clients keep using the source's registry.",
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Copy from a source that needs a login, even if the target requires no keys.",
)
@click.option("--follow", is_flag=True, help="Keep copying. Ctrl-C or SIGTERM starts the cut-over.")
@click.option("--dry-run", is_flag=True, help="Only list the topics and what would not carry over.")
@json_option
def kafka(  # noqa: PLR0913  one for each option
    source: str,
    target: str,
    source_config: Path | None,
    credentials: str | None,
    *,
    source_registry: str | None,
    without_schemas: bool,
    insecure: bool,
    follow: bool,
    dry_run: bool,
    as_json: bool,
    **patterns: str,
) -> int:
    """Copy topics, settings, committed records and group offsets from Apache Kafka.

    Kafka is only read. The copies are closed to producers until the import has caught up and has
    compared both sides. Run the same command again to continue after a kill, or to fetch what is
    new. Needs the extra `kafka`.

    Exit codes: 0 done; 1 the dry run found a conflict, the sides differ, or Kafka was still being
    written at the cut-over; 3 the import was refused.

    Example: ringlog import kafka --source kafka1:9092 --target broker1:5555 --follow
    """
    require_extra("importing from Kafka", "kafka", "kafka")
    config = _client_config(target, credentials)
    notes: dict[str, None] = {}

    def warn(text: str) -> None:
        if text not in notes:
            notes[text] = None
            say(f"warning: {text}")

    servers = bootstrap_addresses(source, {}, "--source")
    connect = partial(_connected, servers, source_config, config, patterns, warn, insecure=insecure)
    schemas = Schemas(url=source_registry, is_left_out=without_schemas, config=config)
    followed = retry_outages(partial(_follow, connect, schemas)) if follow and not dry_run else {}
    with connect(is_patient=False) as (run, written):
        topics, problems = (_dry_run if dry_run else _copy)(run, written, schemas)
        if not topics:
            raise InvalidArgument(
                f"the source has no topic that matches {patterns['topics']!r}",
                hint="check --topics, and that the source's user may describe the topics",
            )
        if not dry_run and (behind := sum(one.behind for one in topics)):
            text = f"the source has {behind:,} more offsets, which are newer than this run"
            if follow:
                problems.append(f"{text}; stop its producers, and run the import again")
            else:
                warn(f"{text}; run the import again before anything writes to the copies")
        if not dry_run and not problems:
            written.record_ancestors()
        if not dry_run and not problems:
            _finish(written, followed)
    _report(topics, list(notes), problems, dry_run=dry_run, as_json=as_json)
    return Exit.FAILED if problems else Exit.DONE


def _client_config(target: str, credentials: str | None) -> ClientConfig:
    return ClientConfig(
        bootstrap_addresses(target, {}, "--target"),
        client_id="ringlog-import",
        bootstrap_timeout_ms=BOOTSTRAP_TIMEOUT_MS,
        credentials=credentials_from(credentials, os.environ),
    )


def _dry_run(
    run: KafkaImport, target: Target, schemas: Schemas
) -> tuple[list[TopicSummary], list[str]]:
    topics, problems = run.dry_run()
    return topics, problems + schemas.conflicts(run, target)


def _copy(
    run: KafkaImport, target: Target, schemas: Schemas
) -> tuple[list[TopicSummary], list[str]]:
    schemas.copy(run, target)  # a conflict is found before any record is copied
    run.copy_all()
    if schemas.url is not None:
        schemas.copy(run, target)  # the last records may use schemas that were added meanwhile
    return run.compare()


@contextmanager
def _connected(
    servers: Sequence[str],
    properties: Path | None,
    config: ClientConfig,
    patterns: Mapping[str, str],
    warn: Callable[[str], None],
    *,
    insecure: bool,
    is_patient: bool,
) -> Iterator[tuple[KafkaImport, Target]]:
    # Imported late, because they need the extra.
    from ringlog.services.kafka_import.connection import KafkaConnection, logs_in, read_properties
    from ringlog.services.kafka_import.importer import KafkaImport
    from ringlog.services.kafka_import.source import KafkaSource

    settings = read_properties(properties) if properties else {}
    with (
        KafkaConnection(servers, settings) as connection,
        interrupted_by(signal.SIGINT, *TERMINATION_SIGNALS, hear=connection.interrupt),
        Target(config) as target,
    ):
        if properties and logs_in(properties) and not (insecure or target.access().caller):
            raise refusal_without_keys("the source needs a login")
        if is_patient:
            connection.patience_s = math.inf
        source = KafkaSource(connection, patterns["topics"], warn)
        run = KafkaImport(source, target, patterns["groups"], warn=warn, on_progress=_progress())
        yield run, target


def _follow(
    connect: Callable[..., AbstractContextManager[tuple[KafkaImport, Target]]],
    schemas: Schemas,
) -> dict[str, Topic]:
    """Copy until an interrupt, and return the open topics. The connections are not reused."""
    topics: dict[str, Topic] = {}
    with suppress(KeyboardInterrupt), connect(is_patient=True) as (run, target):
        topics = target.topics
        schemas.copy(run, target)
        run.copy_all()
        say("caught up, and following. To cut over, stop Kafka's clients and press Ctrl-C")
        while True:
            time.sleep(PASS_INTERVAL_S)
            run.copy_once()
    say("cutting over: copying the rest")
    return topics


def _finish(target: Target, followed: Mapping[str, Topic]) -> None:
    """Make the copies writable, also those of topics that the source has deleted meanwhile."""
    left = (followed.keys() - target.topics.keys()) & set(target.admin.list_topics())
    target.open(followed[name] for name in left)
    target.finish()


def _progress() -> Callable[[int, int], None]:
    """Return a function that reports on a pass that takes long."""
    due_s = time.monotonic() + PROGRESS_INTERVAL_S

    def show(done: int, total: int) -> None:
        nonlocal due_s
        if done < total and time.monotonic() >= due_s:
            due_s = time.monotonic() + PROGRESS_INTERVAL_S
            say(f"copied {done:,} of {total:,} offsets ({done / total:.0%})")

    return show


def _report(
    topics: list[TopicSummary],
    warnings: list[str],
    problems: list[str],
    *,
    dry_run: bool,
    as_json: bool,
) -> None:
    if as_json:
        rows = [one._asdict() for one in topics]
        print_json({"topics": rows, "warnings": warnings, "problems": problems})
    else:
        print_table(("topic", "partitions", "offsets", "not copied", "groups"), topics)
    for text in problems:
        say(f"problem: {text}")
    if dry_run:
        say("dry run: nothing was changed. Users, ACLs and quotas are never imported")
    else:
        say("the copies stay read-only" if problems else "the sides agree; the copies are writable")
