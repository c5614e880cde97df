"""The relay, which stores each row of an outbox in the cluster exactly once.

1. It takes its transactional id. That fences any other relay and decides its transaction.
2. It reads the position, which lists the last committed batch, and deletes those rows.
3. It reads the oldest rows, commits them together with a position that lists them, and deletes
   them. It repeats this step, and returns to step 2 after any failure.

So at most one batch is in both places, and the position names it. A relay deletes only rows that it
knows to be committed, so one that was frozen or fenced can do no harm when it continues.

A topic whose row the cluster refuses is held: its rows stay in the table, in order, and the other
topics go on.

A redundant relay waits for its turn before step 1, and again whenever it has been fenced.
"""

import re
import time
from collections.abc import Iterable
from contextlib import ExitStack
from typing import NamedTuple

import msgspec

from ringlog._outbox import position, schemas, standby
from ringlog._outbox.cluster import Cluster
from ringlog._outbox.database import Database, DatabaseFailed
from ringlog._outbox.logs import log
from ringlog._outbox.position import Position
from ringlog._outbox.rows import Row
from ringlog._outbox.table import Identity, Oldest, Table, check_name
from ringlog.client import errors
from ringlog.client.errors import InvalidArgument, RinglogError
from ringlog.client.network.engine import monotonic_ms, wall_ms
from ringlog.client.producer.delivery import Delivery
from ringlog.storage.shell import shell_command

BATCH_ROWS = 2_000
BATCH_BYTES = 4 << 20
REMINDER_MS = 60_000
POLL_MS = 50
MAX_POLL_MS = 1_000
OUTAGE_RETRY_MS = 500
REFUSAL_RETRY_MS = 5_000
AGE_INTERVAL_MS = 1_000
REMEMBERED_ROWS = 10_000
"""At least so many recent rows are recognized if the database returns them after their deletion."""
TRANSACTION_TIMEOUT_MS = 5_000
"""How long readers wait behind a relay that was killed, unless another takes over sooner."""

_FATAL = (
    errors.NotAuthorized,
    errors.AuthenticationFailed,
    errors.UnsupportedVersion,
    errors.ClientClosed,
    InvalidArgument,
)
"""Waiting cannot cure these. If they concern only one row's topic, that topic is held instead."""
_NOT_THE_ROWS_FAULT = (
    errors.TransactionAborted,
    errors.UnknownTransaction,
    errors.ProducerFenced,
    errors.OutOfOrderSequence,
    errors.DeadlineExceeded,
    errors.ClientClosed,
)


class Hold(NamedTuple):
    """Why a topic is held, and when to try it again."""

    row_id: int
    report: RinglogError
    retry_ms: int


class Relay:
    """One run of a relay. Other threads may read its public attributes and set `is_stopping`."""

    def __init__(
        self,
        database: Database,
        name: str | None,
        *,
        bootstrap_servers: str | None = None,
        standby_servers: str | None = None,
        credentials: str | None = None,
        redundant: bool = False,
    ) -> None:
        self.database = database
        self.is_stopping = False
        self.outage = "starting"
        """Why nothing can be sent, or ""."""
        self.holds: dict[str, Hold] = {}
        self.sent = 0
        self.oldest: Oldest | None = None
        """The oldest row, as of the last look at the table."""
        self.other_schemas = schemas.OtherSchemas()
        self.is_standby = redundant
        """True while it leaves the work to another relay."""
        self.active_ms = monotonic_ms()
        """When the latest round began."""
        self._table = Table(database)
        self._name = name if name is None else check_name(name)
        self._cluster = Cluster(bootstrap_servers, standby_servers, credentials)
        self._is_redundant = redundant
        self._standby = standby.Standby(monotonic_ms)
        self._clients = ExitStack()
        self._identity: Identity | None = None
        self._is_settled = False
        """True while the table is known to have no row that is already in the cluster."""
        self._has_checked_cluster = False
        self._has_producer = False
        self._has_taken_over = False
        self._last: Position | None = None
        self._deleted: dict[int, str] = {}
        """The UUID of each row that was deleted lately, by its id."""
        self._deleted_before: dict[int, str] = {}
        self._max_rows = BATCH_ROWS
        self._next_heartbeat_ms = 0
        self._next_schemas_ms = 0
        self._next_age_ms = 0
        self._next_reminder_ms = 0

    def run(self, *, until_end: bool = False) -> None:
        """Relay until `is_stopping` is set, or with `until_end` until the table is empty.

        Raises:
            RinglogError: Another relay has taken over, or the settings or rights are wrong. With
                `until_end`, also if rows are left because of a refusal or a stop, or if this
                outbox was never used and rows are in a schema that no relay reads.
        """
        if until_end and self._is_redundant:
            raise InvalidArgument(
                "--redundant is for relays that run all the time", hint="leave out --until-end"
            )
        with self._clients:
            has_ended = self._loop(until_end=until_end)
        if not until_end:
            return
        if not has_ended:
            raise RinglogError("the relay was stopped before the end", hint="run it again")
        for hold in self.holds.values():
            raise hold.report
        # If this outbox is in use, the other schema may be a backup, or its relay may run next.
        if self.other_schemas.is_failure and self._last is None:
            raise self.other_schemas.error()

    def _loop(self, *, until_end: bool) -> bool:
        """Return True at the end of the table, or False after a stop."""
        while not self.is_stopping:
            self.active_ms = monotonic_ms()
            try:
                is_idle = not self._round()
                if is_idle and until_end and self._has_ended():
                    return True
            except errors.ProducerFenced as error:
                self._give_way(error)
                continue
            except _FATAL:
                raise
            except (RinglogError, DatabaseFailed) as error:
                self._wait_out(error)
                continue
            if self.outage not in {"", "starting"}:
                log.info("the outage is over")
            self.outage = ""
            if self.is_standby:
                _sleep(standby.LOOK_MS)
            elif is_idle:
                # Beside a long transaction, each poll passes all rows deleted since it began.
                took_ms = monotonic_ms() - self.active_ms
                _sleep(min(max(POLL_MS, 4 * took_ms), MAX_POLL_MS))
        return False

    def _has_ended(self) -> bool:
        """Confirm an idle round, whose poll a lagging replica may have answered."""
        if not self.holds and not self._table.is_empty():
            return False
        self._look_at_other_schemas()
        return True

    def _wait_out(self, error: Exception) -> None:
        self._is_settled = False
        self._standby.note_outage()
        where = "database" if isinstance(error, DatabaseFailed) else "cluster"
        outage = f"waiting for the {where}"
        if outage != self.outage or monotonic_ms() >= self._next_reminder_ms:
            self._next_reminder_ms = monotonic_ms() + REMINDER_MS
            log.warning("%s: %s", outage, _for_operator(error))
        self.outage = outage
        _sleep(OUTAGE_RETRY_MS)

    def _round(self) -> bool:
        """Retry one held topic, and send one batch. Return False if there was nothing to do."""
        if self._identity is None:
            self._identity = self._table.identity(self._name)
            self._topic = position.PREFIX + self._identity.name
        # These come first, so that they go on without the cluster.
        if self.is_standby or monotonic_ms() >= self._next_age_ms:
            self.oldest = self._table.oldest()
            self._next_age_ms = monotonic_ms() + AGE_INTERVAL_MS
        if monotonic_ms() >= self._next_schemas_ms:
            self._look_at_other_schemas()
            if self.other_schemas.unread:
                log.error("%s", self.other_schemas.error())
        if not self._has_checked_cluster:
            self._check_cluster()
        if self.is_standby and not self._is_our_turn():
            return False
        self._settle()
        has_retried = self._retry_held_topic()
        self._settle()
        rows = self._next_batch()
        self._deliver(rows)
        self._send_heartbeat()
        self._standby.note_progress()
        return has_retried or bool(rows)

    def _look_at_other_schemas(self) -> None:
        assert self._identity is not None
        self._next_schemas_ms = monotonic_ms() + REMINDER_MS
        try:
            found = schemas.other_schemas(self.database, self._identity.uuid)
        except DatabaseFailed as error:  # another schema's trouble must not stop this schema's rows
            log.warning("cannot look for rows in other schemas: %s", error)
            return
        if found.forbidden and found.forbidden != self.other_schemas.forbidden:
            log.warning(
                "this role may not read the outbox in %s; make sure that another relay does",
                schemas.named(found.forbidden),
            )
        self.other_schemas = found

    # -- Waiting for a turn --

    def _check_cluster(self) -> None:
        self._cluster.prepare_topic(self._topic)
        last = (
            self._read_position()
        )  # before a takeover, which could fence another database's relay
        if last is None:  # nothing was ever sent, so there is no relay to wait for
            self.is_standby = False
        self._has_checked_cluster = True
        if self.is_standby:
            log.info("standing by for %s", self._topic)

    def _is_our_turn(self) -> bool:
        if self._standby.should_take_over(self.oldest, lambda: self._cluster.offset(self._topic)):
            log.info("taking over, because rows wait and no relay makes progress")
            self.is_standby = False
        return not self.is_standby

    def _give_way(self, error: errors.ProducerFenced) -> None:
        cause = f"another relay has taken over {self._topic}"
        if not self._is_redundant:
            raise errors.ProducerFenced(
                cause,
                hint="to run several relays for one outbox, start each with --redundant. Give a "
                "copy of the database another name",
            ) from error
        log.info("%s; standing by", cause)
        self._clients.close()
        self.is_standby = True
        self.holds = {}
        self._has_producer = False
        self._has_taken_over = False
        self._is_settled = False

    def _send_heartbeat(self) -> None:
        """Commit the position again, to show a waiting relay that held rows are attended to."""
        is_due = self.holds and monotonic_ms() >= self._next_heartbeat_ms
        if not (self._is_redundant and is_due):
            return
        assert self._identity is not None
        self._settle()
        last = self._last or Position(outbox=self._identity.uuid, ids=[], uuids=[])
        with self._producer.transaction() as tx:
            tx.send(self._topic, msgspec.json.encode(last), position.KEY, partition=0)
        self._next_heartbeat_ms = monotonic_ms() + standby.HEARTBEAT_MS

    # -- Taking over, and recovering --

    def _settle(self) -> None:
        """Find out which batch was committed last, and delete its rows."""
        if self._is_settled:
            return
        if self._table.identity(self._name) != self._identity:
            raise InvalidArgument("the database has been replaced", hint="start the relay again")
        if not self._has_producer:
            # It lasts until it is fenced, because a new producer would fence our successor.
            self._producer = self._cluster.producer(self._topic, TRANSACTION_TIMEOUT_MS)
            self._clients.enter_context(self._producer)
            self._has_producer = True
        with self._producer.transaction():
            pass  # it begins only when the last transaction of this id has been decided
        last = self._read_position()
        if last != self._last:
            # The cluster may have gone back, after a restore or a failover. If the database has
            # too, it has the only copy of the rows that this relay remembers as sent.
            self._deleted = {}
            self._deleted_before = {}
            self._last = last
        if last is not None:
            self._delete(last)
        self._is_settled = True
        if not self._has_taken_over:
            self._has_taken_over = True
            log.info("relaying as %s", self._topic)

    def _read_position(self) -> Position | None:
        assert self._identity is not None
        last = self._cluster.position(self._topic)
        if last is not None and last.outbox != self._identity.uuid:
            delete = shell_command("ringlog topic delete", self._topic)
            raise InvalidArgument(
                f"another database's outbox is named {self._identity.name!r} in this cluster",
                hint=f"give this one another name. If the other database is gone, run: {delete}",
            )
        return last

    def _delete(self, committed: Position) -> None:
        if len(self._deleted) >= REMEMBERED_ROWS:
            self._deleted_before = self._deleted
            self._deleted = {}
        self._deleted.update(zip(committed.ids, committed.uuids, strict=False))
        self._last = committed
        self._table.delete(committed.ids, committed.uuids)

    def _refuse_deleted(self, rows: list[Row]) -> None:
        """Send nothing while the database returns rows that are in the cluster already.

        Later rows wait too. So a lagging replica never has more than the batch that the position
        lists, and the next relay recognizes that batch as well.
        """
        if not self._deleted_among(rows):
            return
        self._is_settled = False
        self._settle()  # to make sure that the cluster still has them
        if again := self._deleted_among(rows):
            self._table.delete([row.id for row in again], [row.uuid for row in again])
            raise DatabaseFailed(
                f"it still returns row {again[0].id}, which was sent and deleted (connect the "
                "relay to the primary, and let no trigger or row security policy keep the rows. "
                "The row was deleted again; to resend a row, insert it without its id)"
            )

    def _deleted_among(self, rows: list[Row]) -> list[Row]:
        return [
            row
            for row in rows
            if row.uuid in (self._deleted.get(row.id), self._deleted_before.get(row.id))
        ]

    # -- Sending --

    def _next_batch(self) -> list[Row]:
        if not self.holds:
            return self._table.read(self._max_rows, BATCH_BYTES)
        # Reading by topic avoids passing the held rows, of which there may be millions.
        topics = [one for one in self._table.topics() if one not in self.holds]
        rows: list[Row] = []
        free_bytes = BATCH_BYTES
        for topic in topics[: self._max_rows]:
            share = max(1, self._max_rows // len(topics))
            found = self._table.read(share, BATCH_BYTES // len(topics), topic)
            rows += found
            free_bytes -= sum(len(row.value or b"") for row in found)
            if free_bytes < -BATCH_BYTES:  # many topics begin with a row larger than their share
                break
        return rows

    def _retry_held_topic(self) -> bool:
        """Try the held topic that has been due longest, alone. Return False if none is due."""
        if not self.holds:
            return False
        topic, hold = min(self.holds.items(), key=lambda item: item[1].retry_ms)
        if hold.retry_ms > monotonic_ms():
            return False
        self.holds[topic] = hold._replace(retry_ms=monotonic_ms() + REFUSAL_RETRY_MS)
        rows = self._table.read(self._max_rows, BATCH_BYTES, topic)
        # These were aborted together with the refused row, or have been committed since.
        earlier = [row for row in rows if row.id < hold.row_id]
        if topic in self._deliver(earlier or rows[:1]):
            return True
        if earlier:
            self.holds[topic] = hold
        elif self._is_settled:
            del self.holds[topic]
            log.info("topic %r is no longer held", topic)
        return True

    def _deliver(self, rows: list[Row]) -> set[str]:
        """Commit the rows and delete them. Return the topics that refused a row."""
        if not rows:
            return set()
        self._refuse_deleted(rows)
        refusals: dict[str, tuple[Row, RinglogError]] = {}
        deliveries: list[tuple[Row, Delivery]] = []
        self._is_settled = False
        try:
            committed = self._commit(rows, refusals, deliveries)
        except errors.TransactionAborted as error:
            self._producer.flush(TRANSACTION_TIMEOUT_MS / 1000)
            if not (late := _late_refusals(deliveries)):
                # A slow link or a quota may not let a batch of this size finish in time.
                self._max_rows = max(1, len(rows) // 4)
                if isinstance(error.__cause__, errors.NotAuthorized):  # for the position's topic
                    raise error.__cause__ from None
                raise
            refusals |= late
        else:
            self.sent += len(committed.ids)
            if committed.ids:
                self._delete(committed)
            self._is_settled = True
            self._max_rows = min(BATCH_ROWS, 2 * self._max_rows)
        for row, refusal in refusals.values():
            self._hold(row, refusal)
        return set(refusals)

    def _commit(
        self,
        rows: list[Row],
        refusals: dict[str, tuple[Row, RinglogError]],
        deliveries: list[tuple[Row, Delivery]],
    ) -> Position:
        """Run one transaction. Fill in each topic's first refusal, and the rows that were sent."""
        assert self._identity is not None
        with self._producer.transaction() as tx:
            now_ms = wall_ms()
            for row in rows:
                if row.topic in refusals:
                    continue
                try:
                    headers = row.record_headers(now_ms)
                    delivery = tx.send(row.topic, row.value, row.key, headers, timestamp_ms=now_ms)
                except RinglogError as error:
                    if not _is_refusal(error):
                        raise
                    refusals[row.topic] = row, error
                else:
                    deliveries.append((row, delivery))
            sent = Position(
                outbox=self._identity.uuid,
                ids=[row.id for row, _ in deliveries],
                uuids=[row.uuid for row, _ in deliveries],
            )
            if deliveries:
                tx.send(self._topic, msgspec.json.encode(sent), position.KEY, partition=0)
        return sent

    def _hold(self, row: Row, error: RinglogError) -> None:
        options = {} if self.database.schema is None else {"schema": self.database.schema}
        command = shell_command(self.database.discard_command, row.id, **options)
        discard = f"to discard the row, run: {command}"
        report = RinglogError(
            f"row {row.id} was refused, so it and the later rows of topic {row.topic!r} stay in "
            f"the outbox: {error.cause}",
            hint=f"{error.hint}; or {discard}" if error.hint else discard,
        )
        before = self.holds.get(row.topic)
        is_new = before is None or before.row_id != row.id
        if before is None or is_new or type(before.report.__cause__) is not type(error):
            log.error("%s", report)
        report.__cause__ = errors.own_copy(error)
        # The first retry is at once, because it sends the topic's earlier rows.
        retry_ms = monotonic_ms() + (0 if is_new else REFUSAL_RETRY_MS)
        self.holds[row.topic] = Hold(row.id, report, retry_ms)


def _for_operator(error: Exception) -> str:
    """Leave out a hint to repeat a client's call, or to change a setting that the relay lacks."""
    if isinstance(error, RinglogError) and re.search(r"(poll|flush) again|_ms\b", error.hint):
        return error.cause
    return str(error)


def _is_refusal(error: RinglogError) -> bool:
    return not (error.retriable or isinstance(error, _NOT_THE_ROWS_FAULT))


def _late_refusals(
    deliveries: Iterable[tuple[Row, Delivery]],
) -> dict[str, tuple[Row, RinglogError]]:
    """Return each topic's first row that the brokers refused after `send` had accepted it."""
    refusals: dict[str, tuple[Row, RinglogError]] = {}
    for row, delivery in deliveries:
        if (error := delivery.exception(0)) is not None and _is_refusal(error):
            refusals.setdefault(row.topic, (row, error))
    return refusals


def _sleep(duration_ms: int) -> None:
    time.sleep(duration_ms / 1000)  # noqa: TID251 the database has no event to wait for
