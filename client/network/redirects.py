"""Following a broker that says who else to ask.

Owns how often in a row that is done, and what of an error says where to go. Must not know who
sends again, or when.

Invariants:
    RD1 At most `MAX_HOPS` redirects are followed without a pause: brokers that point at each
        other do not make a hot loop.
"""

from ringlog.client.errors import NotController, NotLeader, RinglogError
from ringlog.client.network.metadata import MetadataCache
from ringlog.client.network.requests import AtBroker, AtController, AtLeader, Route

MAX_HOPS = 3


def learn(metadata: MetadataCache, route: Route, error: RinglogError, *, refused_by: int) -> bool:
    """Learn from NOT_LEADER or NOT_CONTROLLER where a request should have gone.

    Returns:
        Whether another place is known now than broker `refused_by`, to go to at once.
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


def place_of(metadata: MetadataCache, route: Route) -> tuple[int, str | None]:
    """Broker id and address where a request would go now; None: to no place, or to any."""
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
