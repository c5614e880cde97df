"""Audit entries for the Kafka requests that change a group without a native request."""

from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import msgspec

from ringlog.broker.kafka.calls import Call
from ringlog.broker.kafka.errors import Code

Handler = Callable[[Any, Call], Coroutine[Any, Any, Any]]


def audited(action: str, handler: Handler, when: Callable[[Any], bool] | None = None) -> Handler:
    """Return a handler that also records a request with a `group_id` and `topics`."""

    async def handle(request: Any, call: Call) -> Any:  # noqa: ANN401 any such request
        response = await handler(request, call)
        authorizer = call.gateway.authorizer
        if authorizer is None or (when is not None and not when(request)):
            return response
        codes = set(_codes_in(response))
        details = {"group_id": request.group_id, "topics": request.topics}
        errors = ", ".join(sorted(Code(code).name for code in codes if code))
        if errors and Code.NONE in codes:  # a part was changed, so the entry must not be suppressed
            authorizer.audit.action(call.user, action, {**details, "errors": errors}, None)
        elif Code.NOT_COORDINATOR not in codes:
            authorizer.audit.action(call.user, action, details, errors or None)
        return response

    return handle


def _codes_in(message: msgspec.Struct) -> Iterator[int]:
    """Yield a response's own error, or else the codes of its innermost rows."""
    fields = msgspec.structs.astuple(message)
    rows = [row for field in fields if isinstance(field, list) for row in field]
    if (code := getattr(message, "error_code", 0)) or not rows:
        yield code
    else:
        for row in rows:
            yield from _codes_in(row)
