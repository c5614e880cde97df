"""The ChangeHistory handler, by which a tiered partition's leader reaches the controller."""

from functools import partial

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.controller import Controller
from ringlog.broker.handlers.admin.topics import TopicHandlers
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.client.errors import StaleTopic
from ringlog.client.protocol.backup import ChangeHistoryRequest
from ringlog.client.protocol.messages import Done
from ringlog.registry.history import after_deletion

TIMEOUT_MS = 30_000


def change_history_handler(
    context: Context, controller: Controller, topics: TopicHandlers
) -> Handler:
    """Return the handler. It answers a deletion once the reachable brokers have seen it."""

    def handle(request: ChangeHistoryRequest, _frames: object, reply: Reply, _now_ms: int) -> None:
        topics.require_controller()
        known = context.registry.view().topics.values()
        topic = next((one for one in known if one.topic_uuid == request.topic_uuid), None)
        record = None if topic is None else topic.live_history
        if (
            topic is None
            or record is None
            or record.id != request.history
            or not 0 <= request.partition < len(topic.partitions)
        ):
            raise StaleTopic("the partition's history has ended", hint="try again")
        if request.differs:
            context.backup.histories.differing.add(topic.topic_uuid)
            reply.send(Done())
            return
        change = partial(
            after_deletion,
            partition=request.partition,
            before=request.before_offset,
            is_pending=request.is_pending,
        )
        ended = topics.respond_when_done(reply, TIMEOUT_MS, "deleting records of")
        controller.change_history(topic, record.id, change, ended)

    return handle
