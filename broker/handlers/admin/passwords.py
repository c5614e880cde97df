"""CheckPassword, with which the schema registry logs in users who have only a Kafka password.

As at the Kafka listener, a failure is audited and delayed, and an unknown user costs the same work
as a known one. Checks run one at a time, so they cannot occupy all workers.
"""

import hmac
from functools import partial

from msgspec.structs import astuple

from ringlog.broker.cluster.context import Context
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.broker.runtime.topic_tasks import SerialQueue
from ringlog.client.protocol.access import Acl, CheckPasswordRequest, CheckPasswordResponse
from ringlog.client.protocol.passwords import ITERATIONS, SALT_BYTES, derive_keys
from ringlog.registry.access import AccessState, ScramVerifier

FAILURE_DELAY_MS = 100
_DECOY = ScramVerifier("SCRAM-SHA-256", ITERATIONS, bytes(SALT_BYTES), b"", b"")


def password_handler(context: Context) -> Handler:
    """Return the handler for CheckPassword."""
    runtime = context.runtime
    workers = SerialQueue(runtime)

    def check(request: CheckPasswordRequest, _frames: object, reply: Reply, _now_ms: int) -> None:
        def checked(keys: tuple[bytes, bytes] | None, _error: Exception | None) -> None:
            access = context.registry.view().access  # the password may have changed meanwhile
            stored = (one.stored_key for one in _verifiers(access, request.user))
            if keys is not None and any(hmac.compare_digest(keys[0], one) for one in stored):
                rules = (rule for rule in access.rules if rule.user == request.user)
                acls = [Acl(*map(str, astuple(rule))) for rule in rules]
                reply.send(CheckPasswordResponse(is_valid=True, acls=acls))
                return
            # An unknown name is not logged, because it may be a password in the wrong field.
            name = request.user if request.user in access.users else ""
            context.audit.login_failed("password-check", reply.user, "wrong name or password", name)
            refuse = partial(reply.send, CheckPasswordResponse(is_valid=False, acls=[]))
            runtime.call_at(runtime.monotonic_ms() + FAILURE_DELAY_MS, refuse)

        # A user's old passwords have the same salt as the current one.
        first = _verifiers(context.registry.view().access, request.user)[0]
        derive = partial(
            derive_keys, first.mechanism, request.password, first.salt, first.iterations
        )
        workers.run(derive, checked)

    return check


def _verifiers(access: AccessState, name: str) -> tuple[ScramVerifier, ...]:
    user = None if access.error else access.users.get(name)
    return user.scram + user.old_scram if user and user.scram else (_DECOY,)
