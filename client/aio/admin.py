"""`AsyncAdmin`, the asyncio API for administering topics, brokers, groups and dead letters.

Each public method only runs the `AdminCalls` operation of the same name, which `Admin` shares.
Cancelling a call does not withdraw its request, so the change may still be applied. An `AsyncAdmin`
that is garbage-collected releases its connections and threads.
"""

import functools
import os
import sys
import types
import warnings
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Concatenate, Self

from ringlog.client import kafka_names
from ringlog.client.admin.operations import AdminCalls
from ringlog.client.admin.sync import Admin, make_id
from ringlog.client.aio.io_loop import AsyncClient
from ringlog.client.aio.operations import run
from ringlog.client.kafka_hints import with_attribute_hints, with_keyword_hints
from ringlog.client.network.engine import closed_error, monotonic_ms
from ringlog.client.network.operations import Steps
from ringlog.client.runtime import default_cluster
from ringlog.client.runtime.config import ClientConfig, bootstrap_addresses
from ringlog.client.runtime.credentials import CredentialsSource
from ringlog.client.runtime.no_copy import NotCopyable


def _async_method[**P, T](
    method: Callable[Concatenate[Admin, P], T],
) -> Callable[Concatenate[AsyncAdmin, P], Coroutine[Any, Any, T]]:
    """Make the coroutine version of an `Admin` method, with its signature, types and docstring.

    The arguments are passed unchanged to the `AdminCalls` operation of the same name, which must
    therefore have the same parameters and defaults.
    """
    name = method.__name__

    @functools.wraps(method, assigned=("__name__", "__doc__", "__annotate__"))
    async def call(self: AsyncAdmin, /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = await self._run(getattr(self._calls, name)(*args, **kwargs))
        return result

    call.__qualname__ = f"AsyncAdmin.{name}"
    return call


@with_attribute_hints(kafka_names.EVERY_CLIENT, kafka_names.ADMIN)
@with_keyword_hints(kafka_names.EVERY_CLIENT, kafka_names.ADMIN)
class AsyncAdmin(NotCopyable):
    """Asyncio admin client. It belongs to one event loop and works as a context manager.

    Each method has the same behaviour and errors as the `Admin` method of the same name. The
    functions `match`, `on_progress` and `visit` are called in the event loop.
    """

    def __init__(
        self,
        bootstrap_servers: str | Sequence[str] | None = None,
        *,
        credentials: CredentialsSource = None,
        client_id: str = "ringlog-admin",
        request_timeout_ms: int = 30_000,
        bootstrap_timeout_ms: int = 10_000,
        connect_timeout_ms: int = 5_000,
    ) -> None:
        """Create the client. It connects on the first call.

        Args:
            bootstrap_servers: A list of `host:port` addresses, or one comma-separated string. The
                default is `RINGLOG_BOOTSTRAP_SERVERS`, or 127.0.0.1:5555 if that is not set.
            credentials: The key file for brokers that require keys. The default is
                `RINGLOG_CREDENTIALS`, and an empty string means none.
            client_id: The name of this client in the broker's logs.
            request_timeout_ms: Time limit for one call, including retries.
            bootstrap_timeout_ms: Time limit for the first call to find a broker.
            connect_timeout_ms: Time limit for one connection attempt.

        Raises:
            InvalidArgument: An address or setting is invalid.
        """
        connections = ClientConfig(
            bootstrap_addresses(bootstrap_servers, os.environ),
            client_id=client_id,
            credentials=default_cluster.credentials_for(bootstrap_servers, credentials),
            request_timeout_ms=request_timeout_ms,
            bootstrap_timeout_ms=bootstrap_timeout_ms,
            connect_timeout_ms=connect_timeout_ms,
        )
        connections = default_cluster.resolve(bootstrap_servers, connections)
        self._open_client(connections)
        default_cluster.track(self, bootstrap_servers, connections)

    def _open_client(self, connections: ClientConfig) -> None:
        self._client = AsyncClient(connections)
        self._calls = AdminCalls(connections.request_timeout_ms, monotonic_ms, make_id)

    def _reconnect_to(self, connections: ClientConfig) -> bool:
        """See `default_cluster.Movable`."""
        self._client.end_from_any_thread()
        self._open_client(connections)
        return True

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return  # module globals may already be cleared
        loop = self._client.loop if hasattr(self, "_client") else None
        if loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(self._client.end, closed_error())
            text = "an AsyncAdmin was not closed: use it in `async with`, or await its close()"
            warnings.warn(text, ResourceWarning, stacklevel=2)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Calling this again has no effect."""
        await self._client.close()

    create_topic = _async_method(Admin.create_topic)
    list_topics = _async_method(Admin.list_topics)
    describe_topic = _async_method(Admin.describe_topic)
    count_records = _async_method(Admin.count_records)
    count_losses = _async_method(Admin.count_losses)
    preview_alter = _async_method(Admin.preview_alter)
    alter_topic = _async_method(Admin.alter_topic)
    delete_topic = _async_method(Admin.delete_topic)
    add_partitions = _async_method(Admin.add_partitions)
    delete_records = _async_method(Admin.delete_records)
    compact_topic = _async_method(Admin.compact_topic)
    transfer_leader = _async_method(Admin.transfer_leader)
    digest_replica = _async_method(Admin.digest_replica)
    refetch_replica = _async_method(Admin.refetch_replica)
    force_replica = _async_method(Admin.force_replica)

    describe_cluster = _async_method(Admin.describe_cluster)
    cluster_status = _async_method(Admin.cluster_status)
    can_stop = _async_method(Admin.can_stop)
    make_plan = _async_method(Admin.make_plan)
    make_spread_plan = _async_method(Admin.make_spread_plan)
    make_replication_plan = _async_method(Admin.make_replication_plan)
    apply_plan = _async_method(Admin.apply_plan)
    cancel_plan = _async_method(Admin.cancel_plan)
    list_scheduled = _async_method(Admin.list_scheduled)
    scan_scheduled = _async_method(Admin.scan_scheduled)
    describe_balancer = _async_method(Admin.describe_balancer)
    pause_balancer = _async_method(Admin.pause_balancer)
    resume_balancer = _async_method(Admin.resume_balancer)
    list_plans = _async_method(Admin.list_plans)
    republish = _async_method(Admin.republish)
    describe_broker = _async_method(Admin.describe_broker)

    list_groups = _async_method(Admin.list_groups)
    describe_group = _async_method(Admin.describe_group)
    inspect_group = _async_method(Admin.inspect_group)
    # mypy objects that `**settings` could contain "self", but it still infers the right type.
    alter_group = _async_method(Admin.alter_group)  # type: ignore[arg-type]  # see above
    pause_group = _async_method(Admin.pause_group)
    resume_group = _async_method(Admin.resume_group)
    preview_reset = _async_method(Admin.preview_reset)
    reset_group = _async_method(Admin.reset_group)
    delete_group = _async_method(Admin.delete_group)

    list_transactions = _async_method(Admin.list_transactions)
    abort_transaction = _async_method(Admin.abort_transaction)

    create_dead_letter_topic = _async_method(Admin.create_dead_letter_topic)
    list_dead_letters = _async_method(Admin.list_dead_letters)
    scan_dead_letters = _async_method(Admin.scan_dead_letters)
    count_dead_letters = _async_method(Admin.count_dead_letters)
    purge_dead_letters = _async_method(Admin.purge_dead_letters)
    describe_dead_letters = _async_method(Admin.describe_dead_letters)
    discard_dead_letters = _async_method(Admin.discard_dead_letters)
    resend_dead_letter = _async_method(Admin.resend_dead_letter)
    redrive = _async_method(Admin.redrive)

    add_user = _async_method(Admin.add_user)
    alter_user = _async_method(Admin.alter_user)
    set_password = _async_method(Admin.set_password)
    remove_old_passwords = _async_method(Admin.remove_old_passwords)
    remove_user = _async_method(Admin.remove_user)
    list_users = _async_method(Admin.list_users)
    whoami = _async_method(Admin.whoami)
    allow = _async_method(Admin.allow)
    deny = _async_method(Admin.deny)
    remove_acls = _async_method(Admin.remove_acls)
    check_password = _async_method(Admin.check_password)
    list_acls = _async_method(Admin.list_acls)

    async def _run[T](self, call: Steps[T]) -> T:
        return await run(self._client, None, call)
