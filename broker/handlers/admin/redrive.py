"""The Redrive handler, for users who may send a group's dead letters back but write nothing else.

The request only names dead letters. This broker reads them, makes their one-group copies and
produces those with its own rights, so the user chooses no byte of a record, nor its producer id.
"""

from collections.abc import Sequence
from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.topic_lifecycle import settings_of
from ringlog.broker.runtime.coroutines import Pending, Task
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Reply
from ringlog.broker.runtime.quotas import Turn
from ringlog.client.admin.dead_letter_topic import (
    DeadLetterTopic,
    FetchedRecords,
    parse_fetch_response,
    read_at,
)
from ringlog.client.admin.redrive import (
    BATCH_BYTES,
    BLOCK,
    Copies,
    RedriveOptions,
    encode_copies,
    size_of,
)
from ringlog.client.errors import (
    BrokerError,
    InvalidRequest,
    QuotaExceeded,
    RequestTimedOut,
    StaleTopic,
    error_from,
)
from ringlog.client.group_info import DeadLetter
from ringlog.client.network.requests import AtLeader, Response, Route
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.group_admin import RedriveRequest
from ringlog.client.protocol.owned_topics import owner_of
from ringlog.storage.types import Buffer

STEP_TIMEOUT_MS = 10_000
QUOTA_WAIT_MS = 1_000
"""Short, so that the client hears of the quota before its own timeout. It then asks again."""
MAX_GENERATION = 4_096


def handle_redrive(
    context: Context, request: RedriveRequest, _frames: object, reply: Reply, _now_ms: int
) -> None:
    """Respond once the copies are committed. A repeated request stores nothing twice."""
    Task(_Redrive(context, request, reply).run()).resume()


class _Redrive:
    def __init__(self, context: Context, request: RedriveRequest, reply: Reply) -> None:
        self._context = context
        self._request = request
        self._reply = reply
        if not 0 < len(request.offsets) <= BLOCK or len(request.generation) > MAX_GENERATION:
            raise InvalidRequest(f"a redrive needs 1 to {BLOCK} offsets, and a short generation")
        topics = context.registry.view().topics
        source, letters = topics.get(request.topic), topics.get(request.dead_letter_topic)
        if source is None or letters is None or letters.topic_uuid != request.dead_letter_uuid:
            raise StaleTopic(f"topic {request.topic!r} or its dead letters have been deleted")
        owner = owner_of(letters)
        is_source = owner.uuid_hex == source.topic_uuid.hex() or owner.topic == source.name
        if not owner.group_id or not is_source:
            raise InvalidRequest(f"{letters.name!r} is no dead-letter topic of {source.name!r}")
        self._options = RedriveOptions(None).for_topic(
            len(source.partitions), settings_of(source).values, source.created_ms
        )
        if self._options.is_compacted:  # other readers would take an old value for the latest
            raise InvalidRequest("a redrive to a compacted topic needs the right to write it")
        self._dlq = DeadLetterTopic(
            letters.name, letters.topic_uuid, len(letters.partitions), source.name, owner.group_id
        )

    async def run(self) -> None:
        try:
            await self._produce(await self._read())
        except Exception as error:  # noqa: BLE001 no request may stop the broker
            if not self._reply.done:
                self._reply.fail(broker_error(error))
        else:
            if not self._reply.done:
                self._reply.send(m.Done())

    async def _read(self) -> list[DeadLetter]:
        dlq, number = self._dlq, self._request.partition
        wanted = set(self._request.offsets)
        found: dict[int, DeadLetter] = {}
        while left := wanted - found.keys():
            offset = min(left)
            response = await self._call(*read_at(dlq, number, offset))
            parsed: Pending[FetchedRecords | None] = Pending()
            job = partial(parse_fetch_response, dlq, number, offset, response)
            self._context.runtime.run(job, parsed.complete)
            for record in fetched.records if (fetched := await parsed) else ():
                letter = DeadLetter.of(record) if record.offset in left else None
                if letter is not None and dlq.owns(letter):
                    found[record.offset] = letter
            if offset not in found:
                raise InvalidRequest(f"{dlq.name}-{number} has no dead letter at offset {offset}")
            if len(found) > 1 and sum(map(size_of, found.values())) > BATCH_BYTES:
                raise InvalidRequest(f"several dead letters must fit in {BATCH_BYTES} bytes")
        return [found[offset] for offset in dict.fromkeys(self._request.offsets)]

    async def _produce(self, letters: list[DeadLetter]) -> None:
        request, runtime = self._request, self._context.runtime
        encoded: Pending[Copies] = Pending()
        job = partial(encode_copies, self._dlq, letters, self._options, request.generation)
        runtime.run(job, encoded.complete)
        batch = (await encoded).batch
        if throttle := self._context.quotas.throttle(self._reply.user, "in"):
            turn: Pending[Turn] = Pending()
            throttle.acquire(self._reply.sender, len(batch), turn.complete, QUOTA_WAIT_MS)
            if not (await turn).passed:
                raise QuotaExceeded(
                    f"user {self._reply.user} is sending faster than the quota of "
                    f"{throttle.rate()} bytes per second"
                )
        row = m.ProducePartition(request.topic, b"", request.partition)
        body = m.ProduceRequest(m.ACKS_ALL, STEP_TIMEOUT_MS, [row])
        response = await self._call(AtLeader(request.topic, request.partition), body, [batch])
        if info := response.expect(m.ProduceResponse).results[0].error:
            raise error_from(info)

    async def _call(self, route: Route, body: m.Message, frames: Sequence[Buffer] = ()) -> Response:
        answer: Pending[Response] = Pending()
        self._context.internal_client.request(
            route, body, frames, timeout_ms=STEP_TIMEOUT_MS, on_done=answer.complete
        )
        response = await answer
        if response.error and (response.lost or not isinstance(response.error, BrokerError)):
            raise RequestTimedOut(f"the outcome is unknown: {response.error.cause}")
        return response
