"""A TCP proxy on loopback that loses, holds, cuts and refuses, for tests of broken networks.

    with CuttingProxy(server.address) as proxy:      # clients dial proxy.address
        proxy.pause()                                # black hole; restore() delivers what it held
        proxy.pause(TO_CLIENT)                       # requests arrive, answers do not
        proxy.bytes_per_s = 100_000                  # a slow link
        proxy.cut()                                  # both ends of each connection are reset
        proxy.refuse()                               # and nobody gets in until restore()
        proxy.lose_reply(*zookeeper_reply_to(b"/topics/orders"))
        proxy.flip(b"secret", TO_CLIENT)         # and let it pass with one bit changed

Owns: the proxy, its one thread, and the few bytes of ZooKeeper's framing that tell which reply
belongs to which request. Each method returns when what it says is in effect. A black hole here
is gentler than a real one in one thing: a new connection is made, and then stays silent.
"""

import queue
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import TracebackType
from typing import Self

from ringlog.tools.launch.ports import HOST, free_port

TO_SERVER = "to server"
TO_CLIENT = "to client"
BOTH = frozenset({TO_SERVER, TO_CLIENT})

CHUNK_BYTES = 65_536
PATIENCE_S = 30
_RESET = struct.pack("ii", 1, 0)

Predicate = Callable[[bytes], bool]


def any_bytes(chunk: bytes) -> bool:
    """Every chunk will do."""
    return True


def contains(needle: bytes) -> Predicate:
    """A chunk with `needle` in it."""
    return lambda chunk: needle in chunk


def after_bytes(count: int) -> Predicate:
    """The chunk with which `count` bytes are reached, over all connections."""
    seen = 0

    def reached(chunk: bytes) -> bool:
        nonlocal seen
        seen += len(chunk)
        return seen >= count

    return reached


def zookeeper_reply_to(needle: bytes) -> tuple[Predicate, Predicate]:
    """For `lose_reply`: the next ZooKeeper request with `needle` in it, and the reply to just it.

    Replies to other requests of the connection (pings, watches) pass.
    """
    wanted: list[int] = []

    def request(chunk: bytes) -> bool:
        wanted[:] = [xid for xid, frame in _frames(chunk) if needle in frame][:1]
        return bool(wanted)

    def reply(chunk: bytes) -> bool:
        return any(xid in wanted for xid, _ in _frames(chunk))

    return request, reply


def _frames(chunk: bytes) -> Iterator[tuple[int, bytes]]:
    """(xid, rest) of each ZooKeeper frame in a chunk that begins with one."""
    while len(chunk) >= 8:
        size, xid = struct.unpack_from(">ii", chunk)
        yield xid, chunk[8 : 4 + size]
        chunk = chunk[4 + size :]


class _Flow:
    """One direction of one connection."""

    def __init__(self, name: str, source: socket.socket, sink: socket.socket) -> None:
        self.name = name
        self.source = source
        self.sink = sink
        self.pending = b""
        self.ended = False


class _Link:
    """A client's connection and the one to the server that stands behind it."""

    def __init__(self, client: socket.socket, server: socket.socket) -> None:
        self.ends = (client, server)
        for end in self.ends:
            end.setblocking(False)
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.flows = (_Flow(TO_SERVER, client, server), _Flow(TO_CLIENT, server, client))
        self.loses_reply = False
        """Its request has gone to the server; the reply to it must not reach the client."""

    def reset(self) -> None:
        for end in self.ends:
            _close_with_reset(end)


class CuttingProxy:
    """A proxy to `target` (`HOST:PORT`), running inside a `with`. Its port stays the same."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.bytes_per_s: int | None = None
        host, _, port = target.rpartition(":")
        self._place = (host, int(port))
        self._port = free_port()
        self._listener: socket.socket | None = None
        self._links: list[_Link] = []
        self._paused: frozenset[str] = frozenset()
        self._request: Predicate | None = None
        self._reply: Predicate = any_bytes
        self._loses_request = False
        self._lost = threading.Event()
        self._flips: dict[str, tuple[bytes, threading.Event]] = {}
        self._commands: queue.SimpleQueue[tuple[Callable[[], None], threading.Event]]
        self._commands = queue.SimpleQueue()
        self._waker, self._woken = socket.socketpair()
        self._ends = False
        self._thread = threading.Thread(target=self._run, name="cutting-proxy", daemon=True)

    @property
    def address(self) -> str:
        """`HOST:PORT` that clients dial."""
        return f"{HOST}:{self._port}"

    @property
    def connections(self) -> int:
        """How many clients are connected through it."""
        count = 0

        def count_links() -> None:
            nonlocal count
            count = len(self._links)

        self._do(count_links)
        return count

    def __enter__(self) -> Self:
        self._listen()
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._do(self._end)
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive(), "the proxy's thread hangs"
        # Not by the thread: it may have taken the last command before it was woken for it.
        self._waker.close()
        self._woken.close()

    def pause(self, *directions: str) -> None:
        """Hold all bytes (and ends of connections) in both directions, or those named."""
        held = frozenset(directions) or BOTH
        assert held <= BOTH, directions

        def hold() -> None:
            self._paused = held

        self._do(hold)

    def cut(self) -> None:
        """Reset every connection at both ends. New ones are served."""
        self._do(self._cut)

    def refuse(self) -> None:
        """Refuse new connections. Those that are made stay."""
        self._do(self._stop_listening)

    def lose_reply(self, request: Predicate, reply: Predicate = any_bytes) -> threading.Event:
        """Once: forward the next matching request, drop the reply to it and cut its connection.

        `request` sees each chunk to the server, `reply` each chunk that comes back on the same
        connection from then on; what does not match passes. The event is set when it has
        happened: the server has answered, and the client sees its connection reset.
        """
        return self._plan_loss(request, reply, loses_request=False)

    def lose_request(self, request: Predicate) -> threading.Event:
        """Once: cut the connection in the place of forwarding the next matching request."""
        return self._plan_loss(request, any_bytes, loses_request=True)

    def flip(self, needle: bytes, direction: str) -> threading.Event:
        """Once: change the last bit of `needle` where it passes next; the event is set then."""
        flipped = threading.Event()
        self._do(lambda: self._flips.update({direction: (needle, flipped)}))
        return flipped

    def restore(self) -> None:
        """Be a plain proxy again: deliver what is held, let clients in, plan no loss."""

        def mend() -> None:
            self._paused = frozenset()
            self._request = None
            self._flips.clear()
            if self._listener is None:
                self._listen()

        self._do(mend)

    # ---- the thread ---------------------------------------------------------------------------

    def _do(self, command: Callable[[], None]) -> None:
        """Run `command` on the thread and wait for its end."""
        done = threading.Event()
        self._commands.put((command, done))
        self._waker.send(b"x")
        assert done.wait(PATIENCE_S), "the proxy's thread hangs"

    def _run(self) -> None:
        while not self._ends:
            for number in self._wait():
                self._serve(number)
            while not self._commands.empty():
                command, done = self._commands.get()
                command()
                done.set()

    def _wait(self) -> list[int]:
        interests = {self._woken.fileno(): select.POLLIN}
        if self._listener is not None and self._paused != BOTH:
            interests[self._listener.fileno()] = select.POLLIN
        for flow in self._open_flows():
            end, mask = (
                (flow.sink, select.POLLOUT) if flow.pending else (flow.source, select.POLLIN)
            )
            interests[end.fileno()] = interests.get(end.fileno(), 0) | mask
        poll = select.poll()
        for number, mask in interests.items():
            poll.register(number, mask)
        return [number for number, _ in poll.poll()]

    def _open_flows(self) -> Iterator[_Flow]:
        for link in self._links:
            for flow in link.flows:
                if flow.name not in self._paused and not flow.ended:
                    yield flow

    def _serve(self, number: int) -> None:
        if number == self._woken.fileno():
            self._woken.recv(CHUNK_BYTES)
        elif self._listener is not None and number == self._listener.fileno():
            self._accept(self._listener)
        else:
            for link in list(self._links):
                if number in {end.fileno() for end in link.ends}:
                    self._move(link, number)

    def _accept(self, listener: socket.socket) -> None:
        client, _ = listener.accept()
        try:
            server = socket.create_connection(self._place, PATIENCE_S)
        except OSError:
            _close_with_reset(client)
            return
        self._links.append(_Link(client, server))

    def _move(self, link: _Link, number: int) -> None:
        """Forward what an end that is ready has, or takes."""
        try:
            for flow in link.flows:
                if not flow.ended and flow.name not in self._paused:
                    self._move_flow(link, flow, number)
        except OSError:
            self._drop(link)
            return
        if all(flow.ended for flow in link.flows):
            self._drop(link)

    def _move_flow(self, link: _Link, flow: _Flow, number: int) -> None:
        # Both flows share both ends: one may be ready where the other is not.
        with suppress(BlockingIOError):
            if flow.pending and flow.sink.fileno() == number:
                flow.pending = flow.pending[flow.sink.send(flow.pending) :]
            elif not flow.pending and flow.source.fileno() == number:
                self._forward(link, flow)

    def _forward(self, link: _Link, flow: _Flow) -> None:
        rate = self.bytes_per_s
        chunk = flow.source.recv(CHUNK_BYTES if rate is None else max(1, rate // 100))
        if rate is not None:
            time.sleep(len(chunk) / rate)
        if not chunk:
            flow.ended = True
            flow.sink.shutdown(socket.SHUT_WR)
        elif flow.name in self._flips and self._flips[flow.name][0] in chunk:
            needle, flipped = self._flips.pop(flow.name)
            flow.pending = chunk.replace(needle, needle[:-1] + bytes((needle[-1] ^ 1,)), 1)
            flipped.set()
        elif flow.name == TO_SERVER and self._request is not None and self._request(chunk):
            self._request = None
            link.loses_reply = not self._loses_request
            if self._loses_request:
                self._lose(link)
            else:
                flow.pending = chunk
        elif flow.name == TO_CLIENT and link.loses_reply and self._reply(chunk):
            self._lose(link)
        else:
            flow.pending = chunk

    def _lose(self, link: _Link) -> None:
        self._lost.set()
        self._drop(link)

    def _drop(self, link: _Link) -> None:
        link.reset()
        if link in self._links:
            self._links.remove(link)

    # ---- commands, on the thread --------------------------------------------------------------

    def _plan_loss(
        self, request: Predicate, reply: Predicate, *, loses_request: bool
    ) -> threading.Event:
        lost = threading.Event()

        def plan() -> None:
            self._request, self._reply = request, reply
            self._loses_request = loses_request
            self._lost = lost

        self._do(plan)
        return lost

    def _listen(self) -> None:
        self._listener = socket.create_server((HOST, self._port))

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def _cut(self) -> None:
        for link in list(self._links):
            self._drop(link)

    def _end(self) -> None:
        self._cut()
        self._stop_listening()
        self._ends = True


def _close_with_reset(end: socket.socket) -> None:
    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    end.close()
