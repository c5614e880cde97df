"""Keeps one user's dead-letter topics from using up the cluster's topics and partitions.

Reading a topic in a new group is enough to get such a topic, so no right limits them. A
coordinator asks for them with the broker's key. They therefore count for every user who may read
them, and one is refused only if all who could have caused it are at their limit.
"""

from collections.abc import Sequence

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.topic_lifecycle import replication_factor_of
from ringlog.broker.groups.internal_topics import TopicSpec
from ringlog.client.errors import LimitExceeded
from ringlog.client.protocol.groups import PrepareGroupRequest
from ringlog.client.protocol.owned_topics import DEAD_LETTER_OF
from ringlog.client.runtime.credentials import BROKER
from ringlog.registry.access import Operation, Resource

USER_SHARE = 0.5
NEARLY_FULL = 0.9


def check_dead_letter_limit(
    context: Context,
    caller: str,
    request: PrepareGroupRequest,
    needs: Sequence[TopicSpec],
    brokers: int,
) -> None:
    """Raise LimitExceeded if the topics in `needs` must not be created."""
    authorizer, config = context.authorizer, context.config
    topics = context.registry.view().topics
    new = [one for one in needs if one.owner and one.name not in topics]
    if authorizer is None or not new:
        return
    users = [
        user
        for user in (authorizer.state().access.users if caller == BROKER else [caller])
        if authorizer.allows(user, Operation.READ, Resource.GROUP, request.group_id)
        and all(map(authorizer.topic_filter(user, Operation.READ), request.topics))
        and not authorizer.allows(user, Operation.ALTER, Resource.CLUSTER)
    ]

    def share_of(names: Sequence[str]) -> float:
        replicas = sum(len(topics[n].partitions) * replication_factor_of(topics[n]) for n in names)
        replicas += sum(one.partitions * one.replication_factor for one in new)
        of_topics = (len(names) + len(new)) / config.max_topics
        return max(of_topics, replicas / (config.max_partitions * brokers))

    def is_at_limit(user: str) -> bool:
        may_read = authorizer.topic_filter(user, Operation.READ)
        own = [n for n, one in topics.items() if DEAD_LETTER_OF in one.config and may_read(n)]
        if limit := config.max_dead_letter_partitions_per_user:
            count = sum(len(topics[name].partitions) for name in own)
            return count + sum(one.partitions for one in new) > limit
        return share_of(own) > USER_SHARE and share_of(list(topics)) > NEARLY_FULL

    if users and all(map(is_at_limit, users)):
        raise LimitExceeded(
            f"the users of group {request.group_id!r} have reached their limit of dead-letter "
            f"partitions, so {new[0].name!r} is not created",
            hint="delete dead-letter topics that are no longer needed, or raise the broker setting "
            "max_dead_letter_partitions_per_user",
        )
