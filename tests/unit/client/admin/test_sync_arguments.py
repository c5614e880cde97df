"""Every admin method forwards its arguments and validates them before sending a request."""

import asyncio
import inspect
from typing import Any
from unittest import mock

import pytest

from ringlog.client import Admin, AsyncAdmin
from ringlog.client.admin.operations import AdminCalls
from ringlog.client.errors import InvalidArgument
from tests.unit.client.admin.test_operations import CALLS

NAMES = [name for name in vars(Admin) if name[0] != "_" and hasattr(AdminCalls, name)]
INT32, INT64 = 2**31 - 1, 2**63 - 1
LIMITS = {
    "partition": (0, INT32), "broker_id": (0, INT32), "broker": (0, INT32), "by": (0, INT32),
    "partitions": (1, INT32), "total": (1, INT32), "weight": (1, INT32),
    "replication_factor": (1, 2**15 - 1), "offset": (-1, INT64), "before_offset": (-1, INT64),
    "end_offset": (0, INT64), "max_bytes": (1, INT64), "max_bytes_per_second": (1, INT64),
}  # fmt: skip
"""Valid ranges by parameter name. A name has the same range in every method."""


def parameters(name: str, of: type = AdminCalls) -> list[inspect.Parameter]:
    return list(inspect.signature(getattr(of, name)).parameters.values())[1:]


@pytest.mark.parametrize("name", NAMES)
def test_async_method_has_the_operation_signature_and_the_admin_docstring(name):
    method = getattr(AsyncAdmin, name)
    assert parameters(name, AsyncAdmin) == parameters(name, AdminCalls)
    assert inspect.iscoroutinefunction(method)
    assert method.__doc__ == getattr(Admin, name).__doc__
    assert (method.__module__, method.__qualname__) == (AsyncAdmin.__module__, f"AsyncAdmin.{name}")


def test_autospec_of_async_admin_is_awaitable_and_checks_arguments():
    admin = mock.create_autospec(AsyncAdmin, instance=True)
    asyncio.run(admin.delete_topic("t"))
    admin.delete_topic.assert_awaited_once_with("t")
    with pytest.raises(TypeError):
        admin.delete_topic()


@pytest.mark.parametrize("facade", [Admin, AsyncAdmin])
@pytest.mark.parametrize("name", [name for name in NAMES if name != "redrive"])
def test_admin_method_forwards_each_argument_to_its_operation(facade: type, name: str) -> None:
    admin = mock.Mock(_run=mock.AsyncMock() if facade is AsyncAdmin else mock.Mock())
    named = [one for one in parameters(name, facade) if one.kind is not one.VAR_KEYWORD]
    given = {one.name: object() for one in named}
    result = getattr(facade, name)(admin, **given)
    if facade is AsyncAdmin:
        asyncio.run(result)
    call = getattr(admin._calls, name)
    admin._run.assert_called_once_with(call.return_value)
    signature = inspect.signature(getattr(CALLS, name))
    bound = signature.bind(*call.call_args.args, **call.call_args.kwargs)
    assert given.items() <= bound.arguments.items()
    for one in named:
        assert signature.parameters[one.name].default in (one.empty, one.default)


@pytest.mark.parametrize(
    ("name", "number"),
    [(name, one.name) for name in NAMES for one in parameters(name) if one.name in LIMITS],
)
def test_numbers_are_accepted_up_to_their_limits_and_rejected_beyond(
    name: str, number: str
) -> None:
    kind = {"by": "replace", "weight": "weight"}.get(number, "join")
    usual: dict[str, Any] = {**dict.fromkeys(LIMITS, 1), "kind": kind, "seen": mock.Mock()}
    needed = [one.name for one in parameters(name) if one.default is one.empty]
    given = {one: usual.get(one, "t") for one in needed}
    for limit, step in zip(LIMITS[number], (-1, 1), strict=True):
        assert next(getattr(CALLS, name)(**given | {number: limit})).requests
        with pytest.raises(InvalidArgument, match=number):
            next(getattr(CALLS, name)(**given | {number: limit + step}))
