"""Handling of NOT_LEADER and NOT_CONTROLLER redirects.

At most `MAX_HOPS` consecutive redirects are followed without a backoff, so that brokers that point
at each other cannot cause a busy loop.
"""

from ringlog.client.errors import NotController, NotLeader, RinglogError
from ringlog.client.network.requests import AtBroker, AtController, AtLeader, Route
from ringlog.client.network.routing.metadata import MetadataCache

MAX_HOPS = 3


def apply_redirect(
    metadata: MetadataCache, route: Route, error: RinglogError, *, refused_by: int
) -> bool:
    """Update the metadata cache from the redirect in `error`, if it has one.

    Returns:
        True if the request can be resent at once to a broker other than `refused_by`.
    """
    match route, error:
        case AtLeader(topic, partition), NotLeader():
            return metadata.redirect(
                topic,
                partition,
                error.broker_id,
                error.endpoint,
                error.leader_epoch,
                refused_by=refused_by,
            )
        case AtController(), NotController():
            return metadata.redirect_controller(
                error.broker_id, error.endpoint, refused_by=refused_by
            )
        case _:
            return False


def destination_of(metadata: MetadataCache, route: Route) -> tuple[int, str | None]:
    """Return a route's current (broker id, address). The address is None if not determined."""
    match route:
        case AtLeader(topic, partition):
            broker_id = metadata.leader(topic, partition)
        case AtController():
            broker_id = metadata.controller_id
        case AtBroker(one):
            broker_id = one
        case _:
            return -1, None
    return broker_id, metadata.endpoint(broker_id)
