"""Test harness that runs a `FetchAgent` synchronously against a fake client and leader."""

from typing import cast

from ringlog.client.errors import ClientClosed, RinglogError
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.requests import LeaderRequest
from ringlog.client.network.io_thread import Client
from ringlog.client.network.operations import Operation, run
from ringlog.client.network.requests import AtBroker, Request, Response
from ringlog.client.network.routing.metadata import MetadataCache
from ringlog.client.protocol.messages import MetadataRequest, MetadataResponse
from ringlog.client.runtime.config import ClientConfig
from ringlog.storage.types import TopicPartition
from tests.unit.client.fetch_world import FetchWorld


class FakeNetworkClient:
    """A fake network client that records requests instead of sending them."""

    def __init__(self, metadata: MetadataCache) -> None:
        self.metadata = metadata
        self.metadata_responses = 1
        self.round_trip_ms = 0
        self.has_completions = False
        self.submitted: list[Request] = []
        self.refreshed: list[str] = []

    def submit(self, request: Request, _now_ms: int) -> None:
        self.submitted.append(request)

    def refresh(self, topics: list[str], _now_ms: int) -> None:
        self.refreshed += topics


class FakeClient:
    """A fake client whose `post` runs the harness on the calling thread."""

    def __init__(self, world: AgentWorld, metadata: MetadataCache) -> None:
        self.config = ClientConfig(("a:1",), request_timeout_ms=3_000)
        self.network = FakeNetworkClient(metadata)
        self.world = world

    def post(self, _fn: object) -> None:
        self.world.run()


class AgentWorld(FetchWorld):
    """A fetch agent with a fake client. Set `drop_requests` to leave all requests unanswered."""

    def __init__(self, partitions: int = 1, *, reset: str = "earliest") -> None:
        super().__init__(partitions, reset=reset)
        self.client = FakeClient(self, self.metadata)
        self.network = self.client.network
        self.agent = FetchAgent(cast("Client", self.client), self.fetcher, max_wait_ms=500)
        self.drop_requests = False
        self.closed = False

    def run_operation[T](self, call: Operation[T]) -> T:
        """Run an operation that may wait and invoke callbacks, but sends no requests itself."""
        return run(cast("Client", self.client), self.agent.changed, call)

    def check_open(self) -> None:
        if self.closed:
            raise ClientClosed("closed")

    def turn(self) -> int | None:
        self.now_ms += 2_000
        return self.agent.tick(self.now_ms)

    def run(self, rounds: int = 3) -> None:
        for _ in range(rounds):
            self.turn()
            if not self.drop_requests:
                for request in self.take_requests():
                    self.answer(request)

    def take_requests(self) -> list[Request]:
        asked, self.network.submitted = self.network.submitted, []
        return asked

    def answer(self, request: Request, error: RinglogError | None = None) -> None:
        """Complete a request with `error`, or by default with a healthy leader's response."""
        answer = Response(error=error)
        if error is None and isinstance(request.body, MetadataRequest):
            answer = Response(MetadataResponse("c", 0, [], []))  # a round-trip time probe
        elif error is None:
            assert isinstance(request.route, AtBroker)
            outgoing = LeaderRequest(request.route.broker_id, request.body, [], [])  # type: ignore[arg-type]  # Fetch or ListOffsets
            answer = self.leader.answer(outgoing)
        request.on_done(answer, self.now_ms)

    def topic_partition(self, number: int = 0) -> TopicPartition:
        return TopicPartition("t", number)
