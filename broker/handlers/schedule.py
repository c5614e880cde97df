"""The PrepareSchedule handler, which finds or creates a topic's companion."""

from msgspec.structs import replace

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.handlers.topics import TopicHandlers
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.broker.scheduled import companions
from ringlog.client.protocol.scheduled import PrepareScheduleRequest
from ringlog.registry.model import TopicState


def prepare_schedule_handler(context: Context, topics: TopicHandlers, site: SiteGuard) -> Handler:
    """Return the handler."""

    def handle(request: PrepareScheduleRequest, _frames: object, reply: Reply, now_ms: int) -> None:
        known, largest = context.registry.view().topics, context.config.max_message_bytes
        if request.create:
            topics.require_controller()
        target = companions.checked_target(request.topic, known)
        found = companions.companion_of(request.topic, known)
        limits = companions.limits_of(target, largest)
        if not request.create:
            reply.send(replace(limits, exists=bool(found and found.state is TopicState.ONLINE)))
            return
        site.check_write(request.topic)
        ended = topics.respond_with(limits, reply, request.timeout_ms, "creating")
        topics.ensure_topic(companions.companion_spec(target, largest), ended, now_ms)

    return handle
