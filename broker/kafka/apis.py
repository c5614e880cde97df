"""The table of served Kafka APIs, and ApiVersions, which advertises that table.

To serve more APIs, add a module with a `Handlers` mapping to `served_handlers`.
"""

from ringlog.broker.kafka import configs, fetch, metadata, topics, transactions
from ringlog.broker.kafka.admin import acls, reassignments, replicas, resources, users
from ringlog.broker.kafka.calls import Call, Gateway, Handlers
from ringlog.broker.kafka.errors import Code
from ringlog.broker.kafka.groups import admin, classic, consumer, coordinators, offsets
from ringlog.broker.kafka.messages.core import (
    ApiVersion,
    ApiVersionsRequest,
    ApiVersionsResponse,
    FetchRequest,
    ProduceRequest,
)
from ringlog.broker.kafka.security import login
from ringlog.broker.kafka.share import admin as share_admin
from ringlog.broker.kafka.share import fetch as share_fetch
from ringlog.broker.kafka.share import members as share_members


def served_handlers(gateway: Gateway) -> Handlers:
    """Return the handler of every API except ApiVersions and Produce. Called once."""
    del gateway
    return {
        **login.HANDLERS,
        **fetch.HANDLERS,
        **metadata.HANDLERS,
        **topics.HANDLERS,
        **configs.HANDLERS,
        **coordinators.HANDLERS,
        **offsets.HANDLERS,
        **classic.HANDLERS,
        **consumer.HANDLERS,
        **admin.HANDLERS,
        **share_members.HANDLERS,
        **share_fetch.handlers(),
        **share_admin.HANDLERS,
        **transactions.HANDLERS,
        **acls.HANDLERS,
        **users.HANDLERS,
        **resources.HANDLERS,
        **replicas.HANDLERS,
        **reassignments.HANDLERS,
    }


class Apis:
    """The request class and the handler of each API key."""

    def __init__(self, gateway: Gateway) -> None:
        handlers: Handlers = {**served_handlers(gateway), ApiVersionsRequest: self._api_versions}
        self.by_key = {kind.api.key: (kind, handler) for kind, handler in handlers.items()}
        # Produce has no coroutine. A connection passes it to `produce.begin`.
        apis = sorted([ProduceRequest.api, *(kind.api for kind in handlers)])
        newest = {api.key: api.max_version for api in apis}
        if not gateway.context.config.kafka_fetch_by_topic_id:
            # A franz-go consumer that fetches by id never reads a recreated topic again.
            newest[FetchRequest.api.key] = fetch.FIRST_VERSION_BY_ID - 1
        self._offered = [ApiVersion(api.key, api.min_version, newest[api.key]) for api in apis]

    async def _api_versions(self, _request: ApiVersionsRequest, _call: Call) -> ApiVersionsResponse:
        return ApiVersionsResponse(api_keys=self._offered)

    def unsupported_api_versions(self) -> ApiVersionsResponse:
        """Return the response to a newer ApiVersions request, to be sent in version 0 (KIP-511)."""
        return ApiVersionsResponse(Code.UNSUPPORTED_VERSION, self._offered)
