"""Gives the clients of the external listener the brokers' external addresses.

Both client listeners are one socket, so they share all checks and limits, and handlers cannot tell
them apart. Handlers name the inside addresses, which are replaced here on the way out. A broker
without an external listener is left out of the metadata, since its address would be of no use.
"""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from ringlog.client.errors import ErrorInfo
from ringlog.client.protocol import messages as m
from ringlog.client.protocol.cluster import BrokerStatus, DescribeClusterResponse
from ringlog.client.protocol.mirror import MirrorAppendResponse
from ringlog.registry.model import BrokerInfo

_WITH_REDIRECTS = (m.ProduceResponse, m.FetchResponse, m.ListOffsetsResponse, MirrorAppendResponse)
"""The responses whose `results` can name another leader."""


class ExternalClients:
    """Translates the addresses in responses. Reactor thread only."""

    def __init__(
        self, is_external: Callable[[bytes], bool], brokers: Callable[[], Mapping[int, BrokerInfo]]
    ) -> None:
        self._is_external = is_external
        self._brokers = brokers

    def translate(
        self, peer: bytes, error: ErrorInfo | None, body: m.Message | None
    ) -> tuple[ErrorInfo | None, m.Message | None]:
        """Return a response with the addresses of the listener that `peer` is connected to."""
        if not self._is_external(peer):
            return error, body
        if isinstance(body, _WITH_REDIRECTS):
            for row in body.results:
                row.error = self._redirect(row.error)
        elif isinstance(body, m.MetadataResponse):
            rows = [replace(one, endpoint=self._address(one.broker_id)) for one in body.brokers]
            body = replace(body, brokers=[one for one in rows if one.endpoint])
        elif isinstance(body, DescribeClusterResponse):
            body = replace(body, brokers=[self._status(one) for one in body.brokers])
        elif isinstance(body, m.DescribeBrokerResponse):
            body = replace(body, advertise=self._address(body.broker_id))
        return self._redirect(error), body

    def _address(self, broker_id: int) -> str:
        broker = self._brokers().get(broker_id)
        return "" if broker is None else broker.external_endpoint

    def _redirect(self, error: ErrorInfo | None) -> ErrorInfo | None:
        if error is None or not error.endpoint:
            return error
        address = self._address(error.broker_id)
        cause = error.cause.replace(error.endpoint, address or "no external address")
        return replace(error, endpoint=address, cause=cause)

    def _status(self, status: BrokerStatus) -> BrokerStatus:
        broker = self._brokers().get(status.broker_id)
        if broker is None:
            return status
        return replace(
            status, endpoint=broker.external_endpoint, kafka_endpoint=broker.kafka_external_endpoint
        )
