"""The thread that watches sockets for Windows' default event loop."""

import asyncio
import socket

from ringlog.client.aio.readers import ThreadedReaders
from tests.unit.client.test_ctrl_c_anywhere import interrupt_at


def test_a_socket_is_still_watched_after_ctrl_c_at_the_start_of_a_callback():
    reader, writer = socket.socketpair()
    with reader, writer, asyncio.Runner() as runner:
        loop, called = runner.get_loop(), asyncio.Event()
        readers = ThreadedReaders(loop)
        readers.add_reader(reader.fileno(), called.set)
        try:
            writer.send(b"x")
            assert interrupt_at(0, loop.run_forever)
            assert not called.is_set()
            runner.run(asyncio.wait_for(called.wait(), 10))
        finally:
            readers.remove_reader(reader.fileno())
