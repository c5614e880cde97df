"""A client that reads and searches at random places, and compares each answer with the model.

- TS5: A fetch returns the committed batches at its offset, or a retriable error. It reports damage
  only in an object that was damaged. No answer has a start above the first offset. A fetch of a
  range returns every committed record from its start to the end of the response.
- TS6: A search by time finds the first matching record that is not deleted.
"""

from typing import TYPE_CHECKING

from ringlog.broker.runtime.coroutines import Pending, Task
from ringlog.client.errors import OffsetOutOfRange, PartitionDamaged, error_from
from ringlog.client.network.partition_read import partition_read
from ringlog.client.network.requests import AtLeader, Request, Response, Route
from ringlog.client.protocol import messages as m
from ringlog.storage.records.batch import read_header
from ringlog.storage.records.codec import decode_records
from ringlog.tools.simulator.cluster.events import Kind
from ringlog.tools.simulator.tiering.model import PartitionModel, split_batches
from ringlog.tools.simulator.tiering.options import TOPIC
from ringlog.tools.simulator.violation import Violation

if TYPE_CHECKING:
    from ringlog.tools.simulator.tiering.world import TieredWorld

MAX_PAUSE_US = 300_000
TIMEOUT_MS = 3_000


class Prober:
    """Sends requests until the faults end."""

    def __init__(self, world: TieredWorld) -> None:
        self._world = world
        self._client = world.client("prober")
        self._rng = world.stream("prober")
        self._counts = world.checker.counts
        self._client.later(1, Kind.CALL, self._probe)

    def _probe(self, _: object) -> None:
        if self._world.faults_ended:
            return
        number, model = self._rng.choice(list(enumerate(self._world.model.partitions)))
        if model.end:
            probe = self._rng.choice((self._fetch, self._fetch, self._search))
            Task(probe(number, model)).resume()
        self._client.later(self._rng.randrange(MAX_PAUSE_US), Kind.CALL, self._probe)

    async def _fetch(self, number: int, model: PartitionModel) -> None:
        offset = self._rng.randrange(max(0, model.first - 2), model.end)
        is_remote = model.first <= offset < model.local_start
        where = m.FetchPartition(TOPIC, b"", number, offset, self._rng.choice((1, 2_000)))
        if offset % 2:
            where.ranges = ((offset, offset + 1 + offset % 5),)
        response = await self._send(*partition_read(where))
        if not isinstance(response.body, m.FetchResponse):
            return
        (result,) = response.body.results
        place = f"{TOPIC}-{number}@{offset}"
        if result.log_start > model.first:
            raise Violation("TS5", f"{place}: the first offset is {model.first}, but got {result}")
        if result.error is not None:
            if model.first <= offset < result.high_watermark:
                self._check_error(place, error_from(result.error))
            return
        batches = split_batches(response.frames[result.frame]) if result.frame >= 0 else []
        if not batches and is_remote and offset < result.high_watermark:
            raise Violation("TS5", f"{place}: the fetch has neither records nor an error")
        expected = [batch for batch, one in model.batches.items() if one.next_offset > offset]
        if result.parts:
            self._check_part(place, offset, batches, expected)
            self._counts["remote cut"] += is_remote and batches[0] != expected[0]
        elif batches != expected[: len(batches)]:
            raise Violation("TS5", f"{place}: the fetch has other batches than were committed")
        self._counts["remote fetch"] += is_remote

    def _check_part(self, place: str, start: int, part: list[bytes], stored: list[bytes]) -> None:
        offsets = range(start, read_header(part[-1]).next_offset)
        found, expected = (
            [one for batch in batches for one in decode_records(batch) if one.offset in offsets]
            for batches in (part, stored[: len(part) + 1])
        )
        if not offsets or found != expected:
            raise Violation("TS5", f"{place}: the range has other records than were committed")

    def _check_error(self, place: str, error: Exception) -> None:
        self._counts[f"fetch {type(error).__name__}"] += 1
        # A share can be mounted again between the read of a pack and that of its catalogue.
        may_be_damaged = (
            self._counts["unmount hits"]
            or self._counts["older-store"]
            or any(
                key.rpartition("-")[0] in str(error) for key in self._world.tiering_faults.damaged
            )
        )
        is_false_alarm = isinstance(error, PartitionDamaged) and not may_be_damaged
        if is_false_alarm or isinstance(error, OffsetOutOfRange):
            raise Violation("TS5", f"{place}: {error!r}")

    async def _search(self, number: int, model: PartitionModel) -> None:
        time_ms = self._rng.choice(list(model.batches.values())).max_timestamp
        row = m.ListOffsetsPartition(TOPIC, b"", number, time_ms)
        latest = m.ListOffsetsPartition(TOPIC, b"", number, m.LATEST)
        response = await self._send(AtLeader(TOPIC, number), m.ListOffsetsRequest([row, latest]))
        if not isinstance(response.body, m.ListOffsetsResponse):
            return
        found, end = response.body.results
        if found.error or end.error:
            return
        matches = [
            record.offset
            for batch, header in model.batches.items()
            if header.max_timestamp >= time_ms and header.base_offset < end.offset
            for record in decode_records(batch, 0, header)
            if record.timestamp >= time_ms
        ]
        expected = next((offset for offset in matches if offset >= model.first), -1)
        # The leader may not have seen the latest deletion.
        is_deleted_match = found.offset < model.first and found.offset in matches
        if found.offset != expected and not is_deleted_match:
            raise Violation("TS6", f"{row} found offset {found.offset}, and not {expected}")
        self._counts["remote search"] += 0 <= found.offset < model.local_start

    def _send(self, route: Route, body: m.Message) -> Pending[Response]:
        pending: Pending[Response] = Pending()

        def done(response: Response, _now_ms: int) -> None:
            # The client's loop would catch a Violation.
            self._world.events.after(0, pending.complete, response)

        self._client.submit(Request(route, body, timeout_ms=TIMEOUT_MS, on_done=done, retry=False))
        return pending
