"""Adapts a Celery worker where kombu's interface is not enough.

A connection error makes Celery drop its prefetched tasks, but too late: after a stall the pool may
start one before the event loop sees the error, and a thread pool keeps its own queue of them. So
the worker asks the channel just before it starts each task.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import bootsteps
from celery.exceptions import TaskRevokedError

from ringlog.celery.ignored_options import warn_of_ignored_options
from ringlog.celery.reloading import prepare_for_reload


def prepare_worker(sender: Any, **_: Any) -> None:
    """Handle the signal `worker_init`. Workers on other brokers are left as they are."""
    from celery.worker.consumer import Mingle  # only workers load it

    with sender.app.connection_for_read() as connection:
        if _may_use_ringlog(connection):
            Mingle.compatible_transports.add("ringlog")
            sender.app.steps["consumer"].update({LeaseGuard, NoPrefetch, ShutdownGuard})
            prepare_for_reload()


def warn_at_start(instance: Any, **_: Any) -> None:
    """Handle the signal `celeryd_after_setup`: the log is set up, and no child is forked yet."""
    with instance.app.connection_for_read() as connection:
        if connection.transport.driver_type == "ringlog":
            warn_of_ignored_options(connection)


def _may_use_ringlog(connection: Any) -> bool:
    is_alternate = any(url.startswith("ringlog://") for url in connection.alt)
    return is_alternate or connection.transport.driver_type == "ringlog"


class NoPrefetch(bootsteps.StartStopStep):
    """Implements `worker_disable_prefetch`, which Celery applies only to Redis."""

    requires = ("celery.worker.consumer.tasks:Tasks",)
    _wake_if_room: Callable[[], None] | None = None

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        self.enabled = bool(parent.app.conf.get("worker_disable_prefetch"))
        if self.enabled:
            logging.getLogger("celery.worker.consumer.tasks").addFilter(_is_not_about_prefetch)

    def start(self, parent: Any) -> None:
        """Run after each connection to the broker."""
        if parent.connection.transport.driver_type != "ringlog":
            return
        channel = parent.task_consumer.channel
        is_within_prefetch_count = channel.qos.can_consume

        def can_consume() -> bool:
            slots = getattr(parent.controller, "max_concurrency", None) or parent.pool.num_processes
            taken = len(parent.controller.state.reserved_requests)  # with the running tasks
            return bool(taken < slots and is_within_prefetch_count())

        channel.qos.can_consume = can_consume
        if parent.hub is not None:
            # A task that was acknowledged at its start frees its slot without a call to us.
            self._wake_if_room = channel.wake_if_room
            parent.hub.on_tick.add(self._wake_if_room)

    def stop(self, parent: Any) -> None:
        """Run before each reconnection."""
        if parent.hub is not None:
            parent.hub.on_tick.discard(self._wake_if_room)


def _is_not_about_prefetch(line: logging.LogRecord) -> bool:
    """Drop Celery's warning that it ignores the setting on this transport."""
    text = str(line.msg)
    return not (text.startswith("worker_disable_prefetch") and "transport: ringlog" in text)


class ShutdownGuard(bootsteps.StartStopStep):
    """Lets a warm shutdown acknowledge the tasks that the prefork pool has only just started.

    When its consumer stops, Celery flushes the pool, which forgets each task whose start has not
    been reported yet. A child that has the task runs it all the same. Nobody would acknowledge it,
    so the next worker would run it again.
    """

    requires = ("celery.worker.consumer.tasks:Tasks",)
    _is_installed = False

    def start(self, parent: Any) -> None:
        """Run after each connection to the broker."""
        from celery.concurrency.asynpool import AsynPool  # only workers load it

        children = getattr(parent.pool, "_pool", None)
        if isinstance(children, AsynPool) and not self._is_installed:
            self._is_installed = True
            parent.pool.flush = partial(_flush_unsent, children, parent.controller.blueprint)


def _flush_unsent(children: Any, worker: bootsteps.Blueprint) -> None:
    """Flush the pool. If the worker is stopping, keep the tasks that a child already has."""
    if worker.state == bootsteps.RUN:  # the connection is lost, and with it the leases
        children.flush()
        return
    jobs = children._cache  # noqa: SLF001 the pool has no public list of its tasks
    sent = {key: job for key, job in jobs.items() if getattr(job, "_write_to", None)}
    sent = {key: job for key, job in sent.items() if _finish_sending(children, job)}
    children.flush()
    jobs.update({key: job for key, job in sent.items() if not job.ready()})


def _finish_sending(children: Any, job: Any) -> bool:
    """Write the rest of a large task. Return False if its child has exited without reading it.

    A child with only a part of a task would wait for the rest, and never exit. So would the
    successor of a recycled child, which inherits its pipe unless the pool is told to replace that.
    """
    writer = job._writer()  # noqa: SLF001 the pool has no public interface for this
    child = job._write_to  # noqa: SLF001 as above
    if writer not in children._active_writers:  # noqa: SLF001 as above
        return True
    children._flush_writer(child, writer)  # noqa: SLF001 as above
    if child.is_alive():
        return True
    writer.close()
    children.on_partial_read(job, child)
    return False


class LeaseGuard(bootsteps.StartStopStep):
    """Keeps a worker from starting tasks that it has lost, or that were revoked before it began."""

    requires = ("celery.worker.consumer.tasks:Tasks",)
    _is_installed = False

    def start(self, parent: Any) -> None:
        """Run after each connection to the broker."""
        from celery.concurrency.prefork import TaskPool  # only workers load it

        parent.task_consumer.channel.on_revoked = parent.controller.state.revoked.add
        if not self._is_installed:
            self._is_installed = True
            apply = _apply_in_child if isinstance(parent.pool, TaskPool) else _apply_in_process
            parent.pool.on_apply = partial(apply, parent.pool.on_apply)


def _request_of(options: dict[str, Any]) -> Any:
    """Return the request that a call of the pool is for, if it came through this transport."""
    request = getattr(options.get("accept_callback"), "__self__", None)
    channel = getattr(getattr(request, "message", None), "channel", None)
    return request if hasattr(channel, "may_start") else None


def _may_start(request: Any) -> bool:
    message = request.message
    return bool(message.channel.may_start(message.delivery_tag, acks_late=request.task.acks_late))


def _store_early_ack(request: Any) -> bool:
    """A task in this process can block Celery's event loop, and with it the ack, until it ends."""
    message = request.message
    return bool(request.task.acks_late or message.channel.store_ack(message.delivery_tag))


def _apply_in_child(apply: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """The prefork pool is given a task when a child is free."""
    request = _request_of(options)
    if request is None or _may_start(request):
        return apply(*args, **options)
    if request.message.channel.closed:
        raise TaskRevokedError(request.id)  # Celery only frees the task's slot
    return None  # the coming reconnection frees all slots, without trying each waiting task


def _apply_in_process(apply: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """The other pools may queue a task, and call `accept_callback` just before it runs."""
    if (request := _request_of(options)) is None:
        return apply(*args, **options)
    # Celery leaves an ack to its event loop without waking it.
    wake = request.message.channel.waker.wake

    def on_accepted(*details: Any) -> None:
        if not _may_start(request) or not _store_early_ack(request):
            raise TaskRevokedError(f"task {request.id} has gone back to its queue")
        options["accept_callback"](*details)
        wake()

    def on_done(*details: Any, **more: Any) -> None:
        options["callback"](*details, **more)
        wake()

    return apply(*args, **(options | {"accept_callback": on_accepted, "callback": on_done}))
