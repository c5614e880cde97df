"""The producer core on the IO thread: events in, effects carried out.

Owns the bridge between core, session and accumulator. Decides nothing but PA4; must not know zmq
or what users see.

Invariants:
    PA1 The core is touched by the IO thread alone; other threads only post to it.
    PA2 A batch's room is given back after its outcome is set, so that whoever waits for room and
        whoever waits for the outcome see the same.
    PA3 Failures are counted for the log before callbacks run: one of those may never return.
    PA4 When a batch's time ends on a link that is at work, those for that broker that have used
        half of theirs end too. Else the oldest would always be next, and always end on its way.
    PA5 An answer with metadata costs nothing for topics that are at rest and that it does not
        name, unless it says that one is deleted.
"""

import contextlib
import random
from collections.abc import Callable
from functools import partial

from ringlog.client.errors import ClientClosed, DeadlineExceeded, RinglogError
from ringlog.client.health import Health
from ringlog.client.network.engine import Host
from ringlog.client.network.metadata import NO_LEADER, TopicView
from ringlog.client.network.request_timeouts import outran
from ringlog.client.network.requests import ANY_BROKER, Answer, AtBroker, Request
from ringlog.client.producer.accumulator import Accumulator, Topic
from ringlog.client.producer.batch import Batch
from ringlog.client.producer.callback_watch import CallbackWatch
from ringlog.client.producer.config import ProducerConfig
from ringlog.client.producer.effects import (
    Closed,
    Effect,
    Ended,
    Produce,
    WantMetadata,
    WantProducerId,
    Withdraw,
)
from ringlog.client.producer.failures import FailureLog
from ringlog.client.producer.health import health_after, producer_health, state_of
from ringlog.client.producer.outage import Outage
from ringlog.client.producer.sender import ProducerCore
from ringlog.client.protocol.messages import InitProducerIdRequest, InitProducerIdResponse
from ringlog.client.runtime.backoff import Backoff


class ProducerAgent:
    """See the module."""

    def __init__(
        self,
        client: Host,
        config: ProducerConfig,
        topics: dict[str, Topic],
        rng: random.Random,
        wall_ms: Callable[[], int],
    ) -> None:
        """Make the core; it is driven from the first opened batch on.

        Args:
            client: drives this agent.
            config: the producer's settings.
            topics: topics in use, kept up to date with the metadata.
            rng: for jitter.
            wall_ms: milliseconds since 1970.
        """
        self.max_message_bytes = 0
        """Payload limit of the brokers, as they last said it; 0: none has."""
        self.is_connected = False
        """Whether those that said it are still there: a broker may come back with another."""
        self.accumulator: Accumulator | None = None
        self.failure: RinglogError | None = None
        """Why the client ended."""
        self.forked = False
        """Whether this is a child's copy, in which no batch ends."""
        self.watch = CallbackWatch(config.delivery_timeout_ms)
        self.well_ms = 0
        """When a batch was last acknowledged (monotonic clock); 0: never."""
        self._outage = Outage()
        """Of all partitions: records without a key go from one to the next."""
        self.changed = client.session.metadata.watch()
        """Topics to bring up to date at the next answer with metadata (PA5). IO thread."""
        self._client = client
        self._config = config
        self._topics = topics
        self._wall_ms = wall_ms
        self._seen_answers = 0
        self._failures = FailureLog()
        self._now_ms = self._turn_wall_ms = 0
        """Of the last turn."""
        self._new_core = partial(
            ProducerCore,
            config,
            client.session.metadata,
            rng,
            backoff=Backoff(client.config.retry_backoff_ms, client.config.retry_backoff_max_ms),
            request_timeout_ms=client.config.request_timeout_ms,
        )
        self._core = self._new_core()

    # -- any thread -------------------------------------------------------------------------

    def opened(self, batch: Batch) -> None:
        """A batch takes records."""
        self._client.post(lambda now_ms: self._core.on_opened(batch, now_ms))

    def hurry(self, batch: Batch) -> None:
        """Send `batch` as soon as may be: a thread is about to wait for it."""
        self._client.refuse_io_thread("waiting for a delivery")
        # Its turn to end comes behind the callbacks of others, and it may be stored.
        with contextlib.suppress(ClientClosed):
            self._client.post(lambda now_ms: self._core.on_hurry(batch, now_ms))

    def hurry_all(self) -> None:
        """Send everything as soon as may be."""
        self._client.post(lambda _: self._core.on_hurry_all())

    def short(self) -> None:
        """A thread is about to wait for room: send everything."""
        self._client.refuse_io_thread("send() with a full buffer")
        self.hurry_all()

    def health(self, batches: list[Batch], now_ms: int, since_ms: int) -> Health:
        """How `batches`, which have not ended, get on; see `producer_health`."""
        if (held := self.watch.health(self._now_ms, now_ms)) is not None:
            return held
        batches = [batch for batch in batches if not batch.done]
        otherwise = self._outage.news(now_ms) or Health("ok", self.well_ms or since_ms, "", "")
        metadata = self._client.session.metadata
        found = producer_health(batches, self._core.lanes, metadata, now_ms, otherwise)
        return found if found is otherwise else self._outage.dated(found)

    def unanswered(self, error: RinglogError, now_ms: int) -> None:
        """No broker told of a topic, or had room to make it: a record could not even be taken."""
        self._outage.failed(Health(state_of(error), now_ms, error.cause, error.hint), now_ms)

    # -- the IO thread ----------------------------------------------------------------------

    def turn(self, now_ms: int) -> int | None:
        """Drive the core; see `connection.Agent`."""
        self._now_ms = now_ms
        core, session = self._core, self._client.session
        if (limit_bytes := session.max_message_bytes) is not None:
            self.max_message_bytes = core.max_message_bytes = limit_bytes
        self.is_connected = limit_bytes is not None
        has_lost_topics = False
        if has_news := session.metadata_answers != self._seen_answers:
            self._seen_answers = session.metadata_answers
            for name in self.changed:
                view = session.metadata.topic(name)
                has_lost_topics |= view is None
                self._update(name, view)
            self.changed.clear()
            core.on_metadata(now_ms)
        due_ms = core.next_deadline_ms()
        if due_ms is not None and due_ms <= now_ms:
            core.on_deadline(now_ms)
        self._turn_wall_ms = self._wall_ms()
        core.turn(now_ms, self._turn_wall_ms)
        effects = core.take_effects()
        self._count_failed(effects)
        tell_ms = self._failures.tell_due(now_ms)
        for effect in effects:
            self._execute(effect, now_ms)
        if has_news:
            core.forget_deleted(also_at_rest=has_lost_topics)
        due_ms = core.next_deadline_ms()
        return due_ms if tell_ms is None or (due_ms is not None and due_ms < tell_ms) else tell_ms

    def _execute(self, effect: Effect, now_ms: int) -> None:
        session = self._client.session
        match effect:
            case Produce():
                self._produce(effect, now_ms)
            case Ended(batch, base_offset, error):
                self._note(batch, error, now_ms)
                self._ended(batch, base_offset, error)
            case Closed(batch, size_bytes):
                self._accumulator().measured(batch, size_bytes)
            case WantProducerId():
                self._ask_for_id(now_ms)
            case WantMetadata(topics):
                session.refresh(topics, now_ms)
            case Withdraw(carrier):
                session.withdraw(carrier)

    def _note(self, batch: Batch, error: RinglogError | None, now_ms: int) -> None:
        """Keep for `health` what became of a batch."""
        lane = self._core.lanes[batch.topic, batch.partition]
        if error is None:
            self.well_ms = now_ms
            lane.outage.end()
            self._outage.end()
            return
        found = self.watch.health_after(batch.opened_ms, now_ms) or health_after(
            batch, error, lane, self._client.session.metadata, now_ms
        )
        if found is not None:
            lane.outage.failed(found, now_ms)
            self._outage.failed(lane.outage.dated(found), now_ms)

    def on_client_ended(self, error: RinglogError) -> None:
        """The IO thread ends: so does every batch."""
        self.failure = error
        self._core.abandon(error)
        effects = self._core.take_effects()
        self._count_failed(effects)
        self._failures.tell_all()
        for effect in effects:
            if isinstance(effect, Ended):
                self._ended(effect.batch, effect.base_offset, effect.error)

    def begin_anew(self) -> None:
        """A round was cut short, and the session is a new one: so is the core. Idempotent."""
        accumulator, core = self._accumulator(), self._new_core()
        for batch in list(accumulator.live):
            _finish_begun(batch)
            if batch.done:
                accumulator.ended(batch)
        accumulator.room.grant()
        for ticket in accumulator.room.granted:
            ticket.waiter.release()  # a task's, who may be told twice
        core.take_over(self._core.lanes, accumulator.live)
        self._core, self._seen_answers, self.watch.ending = core, -1, None

    def _produce(self, produce: Produce, now_ms: int) -> None:
        left_ms = min(
            (batch.deadline_ms - now_ms for batch in produce.batches),
            default=self._config.delivery_timeout_ms,
        )

        def on_done(answer: Answer, now_ms: int) -> None:
            is_late = isinstance(answer.error, DeadlineExceeded) and answer.sent
            # The kernel counts as gone what lies in the buffers of a proxy.
            is_outrun = is_late and self._core.outlets[produce.broker_id].is_outrun(produce, now_ms)
            self._core.on_produced(produce, answer, now_ms)
            if request.outran or is_outrun:
                self._shed(produce.broker_id, outran(request.address), now_ms)

        request = Request(
            AtBroker(produce.broker_id),
            produce.body,
            [batch.payload for batch in produce.batches],
            timeout_ms=max(1, min(left_ms, produce.timeout_ms * produce.passage.timeouts)),
            on_done=on_done,
            retry=False,
        )
        request.most_ms = left_ms
        for batch in produce.batches:
            batch.carrier = request
        self._client.session.submit(request, now_ms)

    def _shed(self, broker_id: int, error: RinglogError, now_ms: int) -> None:
        """Give up the older batches for a broker whose link is outrun (PA4)."""
        soon_ms = now_ms + self._config.delivery_timeout_ms // 2
        for lane in self._core.lanes.values():
            batches = lane.unfinished
            is_for_it = broker_id in {lane.sent_to, lane.waits_for}
            if is_for_it and batches and batches[0].deadline_ms <= soon_ms:
                # What has its sequence behind a gap would cross the link only to be refused.
                numbered = len(lane.in_flight) if self._config.enable_idempotence else 0
                for place, batch in enumerate(batches):
                    if place < numbered or batch.deadline_ms <= soon_ms:
                        self._core.shed(lane, batch, error)

    def _ask_for_id(self, now_ms: int) -> None:
        def on_done(answer: Answer, now_ms: int) -> None:
            if isinstance(answer.body, InitProducerIdResponse):
                self._core.on_producer_id(answer.body.producer_id, answer.body.producer_epoch)
            elif answer.error is not None:
                self._core.on_no_producer_id(answer.error, now_ms)

        request = Request(
            ANY_BROKER,
            InitProducerIdRequest(),
            timeout_ms=self._client.config.request_timeout_ms,
            on_done=on_done,
        )
        self._client.session.submit(request, now_ms)

    def _ended(self, batch: Batch, base_offset: int, error: RinglogError | None) -> None:
        whole = batch
        while whole.parent is not None:
            whole = whole.parent
        self.watch.ending, has_callbacks = whole, bool(whole.callbacks)
        batch.finish(base_offset, error)
        self.watch.ending = None
        if has_callbacks:
            # The one clock that can be read here; should it jump, only the words of `health` err.
            took_ms = self._wall_ms() - self._turn_wall_ms
            self.watch.on_called(self._now_ms, self._now_ms + took_ms)
        if whole.done:
            self._accumulator().ended(whole)

    def _count_failed(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Ended) and (error := effect.error) is not None:
                batch = effect.batch
                self._failures.note(batch.topic, batch.partition, batch.count, error, self._now_ms)

    def _update(self, name: str, view: TopicView | None) -> None:
        if view is None:
            # Deleted: the next record looks it up again, and finds it made anew or gone.
            if self._topics.pop(name, None) is not None:
                self._accumulator().sticky.pop(name, None)
        elif (topic := self._topics.get(name)) is not None:
            topic.update(len(view.partitions), led(view))

    def _accumulator(self) -> Accumulator:
        assert self.accumulator is not None, "set by the producer before the first batch"
        return self.accumulator


def _finish_begun(batch: Batch) -> None:
    """Go through with an end that was cut short."""
    for _, part in batch.parts:
        _finish_begun(part)
    is_amid_finish = batch.body is None and batch.owner is None
    if batch.done:
        batch.tell()
    elif all(part.done for _, part in batch.parts) if batch.parts else is_amid_finish:
        batch.finish(batch.base_offset, batch.error)


def led(view: TopicView) -> list[int]:
    """The partitions that have a leader."""
    return [partition for partition, row in enumerate(view.partitions) if row.leader != NO_LEADER]
