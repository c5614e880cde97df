"""The PrepareSchedule handler, which finds or creates a topic's companion."""

from msgspec.structs import replace

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.site import SiteGuard
from ringlog.broker.handlers.admin.topics import TopicHandlers
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.broker.scheduled import companions
from ringlog.client.errors import StaleTopic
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
        if request.topic in topics.deleting:
            # Its companion is deleted first. A new one would outlive the topic, and deliver its
            # records to the next topic of that name.
            raise StaleTopic(
                f"topic {request.topic!r} is being deleted", hint="try again in a moment"
            )
        site.check_write(request.topic)
        ended = topics.respond_with(limits, reply, request.timeout_ms, "creating")
        topics.ensure_topic(companions.companion_spec(target, largest), ended, now_ms)

    return handle
