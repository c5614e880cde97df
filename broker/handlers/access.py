"""Handlers that list and change the users and ACLs. Only the controller makes changes.

They also work on a broker that does not require keys, so that users can be prepared beforehand.
"""

from collections.abc import Callable, Mapping
from functools import partial

from msgspec.structs import astuple

from ringlog.broker.cluster.context import Context
from ringlog.broker.cluster.routing import Routing
from ringlog.broker.handlers.plans import respond_from_worker
from ringlog.broker.runtime.interface import Handler, Reply
from ringlog.client.protocol.access import (
    Acl,
    AlterAclsRequest,
    AlterUserRequest,
    DescribeAccessRequest,
    DescribeAccessResponse,
    RemoveUserRequest,
    UserInfo,
)
from ringlog.client.protocol.messages import ApiKey, Done
from ringlog.registry import access
from ringlog.registry.access import AccessState

ChangeRequest = AlterUserRequest | RemoveUserRequest | AlterAclsRequest


def access_handlers(context: Context, routing: Routing) -> Mapping[ApiKey, Handler]:
    """Return the handlers for users and ACLs."""

    def change(request: ChangeRequest, _frames: object, reply: Reply, _now_ms: int) -> None:
        apply = _change_of(request)
        if (error := routing.controller_error()) is not None:
            raise error

        def work() -> Done:
            context.registry.change_access(apply)
            return Done()

        what = "changing the users and ACLs"
        respond_from_worker(context.runtime, work, reply, request.timeout_ms, what)

    def describe(_request: DescribeAccessRequest, _frames: object, reply: Reply, _ms: int) -> None:
        found = context.registry.view().access
        users = [
            UserInfo(name, list(user.public_keys), [s.mechanism for s in user.scram], user.quota)
            for name, user in sorted(found.users.items())
        ]
        acls = [Acl(*map(str, astuple(rule))) for rule in found.rules]
        reply.send(DescribeAccessResponse("", users, acls, found.error))

    return {
        ApiKey.ALTER_USER: change,
        ApiKey.REMOVE_USER: change,
        ApiKey.ALTER_ACLS: change,
        ApiKey.DESCRIBE_ACCESS: describe,
    }


def _change_of(request: ChangeRequest) -> Callable[[AccessState], AccessState]:
    if isinstance(request, RemoveUserRequest):
        return partial(access.remove_user, name=request.name)
    if isinstance(request, AlterAclsRequest):
        add = [access.new_rule(*astuple(acl)) for acl in request.add]
        remove = [access.new_rule(*astuple(acl)) for acl in request.remove]
        return partial(access.alter_rules, add=add, remove=remove)
    given = {name: getattr(request, name) for name in ("public_keys", "scram", "quota")}
    fields = {name: value for name, value in given.items() if value is not None}
    change = access.add_user if request.create else access.alter_user
    return partial(change, name=request.name, fields=fields)
