"""Forks as uWSGI does, and makes one kind of call in each child. See test_unannounced_forks.py."""

import asyncio
import ctypes
import mmap
import os
import signal
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from ringlog import client

WAIT_S = 60

fork = ctypes.PyDLL(None).fork


class WithoutAdvice(mmap.mmap):
    def madvise(self, *_):
        raise OSError("this kernel has no MADV_WIPEONFORK")


def wait_for_idle_threads():
    """Let the threads that wait for the GIL have it; see `setswitchinterval`."""
    while True:
        time.sleep(0.02)
        with suppress(FileNotFoundError, ProcessLookupError):  # a thread has just ended
            states = [path.read_text() for path in Path("/proc/self/task").glob("*/stat")]
            if sum(") R " in state for state in states) <= 1:
                return


def in_child(*calls):
    wait_for_idle_threads()
    if pid := fork():
        assert os.waitpid(pid, 0)[1] == 0, calls
        return
    signal.alarm(WAIT_S)
    try:
        for call in calls:
            call()
    except BaseException:  # noqa: BLE001 the child must not return to the parent's code
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def is_refused(call):
    try:
        if asyncio.iscoroutine(result := call()):
            with ThreadPoolExecutor() as pool:  # this thread still has the parent's loop
                pool.submit(asyncio.run, result).result()
    except client.ClientForked:
        return
    raise AssertionError(f"{call} used the parent's state")


def producer():
    used = client.BatchProducer()
    unused = client.BatchProducer()
    store = partial(used.send_and_wait, "t", timeout=WAIT_S)

    def from_threads():
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(store, ["thread"] * 4))

    def nothing_is_pending():
        assert used.metrics().records_pending == 0
        assert used.health().state == "ok"

    for _ in range(3):  # this opens the connection of the short path
        store("parent")
    for _ in range(2):
        in_child(partial(store, "waited"))
        in_child(partial(unused.send, "t", "unused"), unused.close)
    # Block the I/O thread, so that the next batch stays open. It must not wait for a lock: from
    # Python 3.13, the child's table of waiters would point into a stack that a new thread reuses.
    blocked, resume = os.pipe()
    used._client.post(lambda _now_ms: os.read(blocked, 1))
    pending = used.send("t", "parent")
    in_child(partial(is_refused, pending.result))
    in_child(partial(is_refused, partial(pending.add_done_callback, print)))
    used.send("t", "parent", "key")  # the open batch now has slots for both fast paths
    in_child(partial(used.send, "t", b"plain"), used.flush)
    in_child(partial(used.send, "t", b"keyed", b"key"), used.close)
    in_child(partial(used.send_many, "t", [b"many"] * 2), used.flush)
    in_child(partial(in_child, partial(store, "grandchild")))
    for call in (from_threads, nothing_is_pending, used.flush, used.close):
        in_child(call)
    os.write(resume, b"x")
    used.close()
    with client.Consumer() as consumer:
        stored = sorted(record.value.decode() for record in consumer.replay("t"))
    expected = ["parent"] * 5 + ["thread"] * 4 + ["waited", "unused", "many"] * 2
    assert stored == sorted([*expected, "plain", "keyed", "grandchild"]), stored


def other_clients():
    with client.BatchProducer(transactional_id="id") as sender, sender.transaction() as tx:
        for _ in range(9):
            tx.send("t", b"value")
        in_child(partial(is_refused, partial(tx.send, "t", b"child")))
    with client.Admin() as admin:
        admin.list_topics()
        in_child(partial(is_refused, admin.list_topics))
    with client.Consumer("t", group_id="g", auto_offset_reset="earliest") as consumer:
        records = iter(consumer)
        consumer.ack(next(records))
        record = next(records)
        ack = partial(consumer.ack, record)
        for call in (ack, records.__next__, consumer.poll, consumer.commit):
            in_child(partial(is_refused, call))
        in_child(consumer.close)
        assert ack()
        consumer.commit()
        assert consumer.committed("t", 0) == record.offset + 1


async def asyncio_clients():
    async with client.AsyncBatchProducer() as sender:
        for key in (None, b"key"):
            for _ in range(3):
                await sender.send("t", b"value", key)
            in_child(partial(is_refused, partial(sender.send, "t", b"child", key)))
        in_child(partial(is_refused, sender.flush))
    async with client.AsyncConsumer("t", auto_offset_reset="earliest") as consumer:
        assert await consumer.poll(WAIT_S, 1)
        in_child(partial(is_refused, consumer.poll))
    async with client.AsyncAdmin() as admin:
        await admin.list_topics()
        in_child(partial(is_refused, admin.list_topics))


if __name__ == "__main__":
    # A thread that has asked for the GIL at the fork would hang the child inside the interpreter.
    sys.setswitchinterval(WAIT_S)
    if sys.argv[2] == "refuses":
        assert "ringlog.client.runtime.forks" not in sys.modules
        mmap.mmap = WithoutAdvice
    if coroutine := globals()[sys.argv[1]]():
        asyncio.run(coroutine)
