"""The Backup handler, which talks to the backup's thread through `Context.backup`."""

from msgspec.structs import replace

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.routing import Routing
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.client.protocol.backup import BackupRequest


def backup_handler(context: Context, routing: Routing) -> Handler:
    """Return the handler. It never waits: a client repeats the request until it is satisfied."""

    def handle(request: BackupRequest, _frames: object, reply: Reply, _now_ms: int) -> None:
        if (error := routing.controller_error()) is not None:
            raise error
        state, config, now_ms = context.backup, context.config, context.runtime.now_ms()
        if wanted_ms := min(request.wanted_ms, now_ms):
            state.wanted_ms = max(state.wanted_ms, wanted_ms)
            if request.is_full:
                state.renew_ms = max(state.renew_ms, wanted_ms)
                if request.is_reset:
                    state.reset_ms = wanted_ms
            state.wake()
        status = state.status
        reply.send(
            replace(
                status,
                problems=tuple(filter(None, (*status.problems, state.expiry_error))),
                notes=state.notes,
                object_store=config.object_store,
                cluster_id=context.cluster_id,
                now_ms=now_ms,
                interval_ms=config.backup_interval_ms,
            )
        )

    return handle
