"""A large frame lives while a view of it does, and only `free_unused` frees it."""

import weakref

import zmq

from ringlog.client.network.connections.zmq_transport import LARGE_BYTES, ReceivedFrames


def test_a_frame_is_not_freed_by_the_thread_that_drops_its_last_view():
    frames, frame = ReceivedFrames(), zmq.Frame(b"x" * LARGE_BYTES, copy=True)
    is_alive = weakref.ref(frame)
    part = frames.view(frame)[10:13]
    assert part.obj is frame
    del frame
    frames.free_unused()
    assert part.readonly
    assert part == b"xxx"
    del part
    assert is_alive() is not None
    frames.free_unused()
    assert is_alive() is None
