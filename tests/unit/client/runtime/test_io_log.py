"""Log records of I/O threads are written in order by a background thread."""

import logging
import threading
from collections.abc import Callable
from unittest import mock

import pytest

from ringlog.client.runtime import io_log
from tests.unit.client.interruptions import interrupt_everywhere

TIMEOUT_S = 30


class Slow(logging.Handler):
    """A handler that blocks until released, and records which thread ran it."""

    def __init__(self) -> None:
        super().__init__()
        self.may_go = threading.Event()
        self.lines: list[tuple[str, str | None, str]] = []

    def emit(self, record: logging.LogRecord) -> None:
        assert self.may_go.wait(TIMEOUT_S)
        by = threading.current_thread().name
        self.lines.append((record.getMessage(), record.threadName, by))


@pytest.fixture
def handler() -> Slow:
    return Slow()


def on_io_thread(work: Callable[[], object]) -> None:
    def run() -> None:
        io_log.enter_io_thread()
        work()

    thread = threading.Thread(target=run, name="io")
    thread.start()
    thread.join(TIMEOUT_S)
    assert not thread.is_alive(), "the I/O thread is blocked in a handler"


def test_blocking_handler_does_not_block_the_io_thread(
    monkeypatch: pytest.MonkeyPatch, handler: Slow
) -> None:
    monkeypatch.setattr(io_log.log, "handlers", [handler])
    monkeypatch.setattr(io_log.log, "propagate", False)

    def tell() -> None:
        for number in range(io_log.MAX_LINES + 10):
            io_log.log.warning("line %d", number)

    on_io_thread(tell)
    io_log.flush(0.01)
    assert handler.lines == []
    handler.may_go.set()
    io_log.flush(TIMEOUT_S)
    expected = [(f"line {number}", "io", "ringlog-log") for number in range(io_log.MAX_LINES)]
    # One more is kept if the writer took the first before the queue filled up.
    assert handler.lines[: io_log.MAX_LINES] == expected
    assert len(handler.lines) <= io_log.MAX_LINES + 1
    io_log.log.warning("from here")
    assert handler.lines[-1][2] == threading.current_thread().name


def test_logging_is_reentrant(monkeypatch: pytest.MonkeyPatch, handler: Slow) -> None:
    """The garbage collector can run a `__del__` that logs during another log call."""
    monkeypatch.setattr(io_log.log, "handlers", [handler])
    monkeypatch.setattr(io_log.log, "propagate", False)
    handler.may_go.set()

    def call() -> None:
        io_log.enter_io_thread()
        io_log.log.warning("call")

    places = interrupt_everywhere(call, lambda: io_log.log.warning("during"))
    io_log.flush(TIMEOUT_S)
    texts = [text for text, _, _ in handler.lines]
    assert (texts.count("call"), texts.count("during")) == (places + 1, places)


def test_record_is_written_later_if_no_thread_can_start(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError))
    writer = io_log._Writer()
    writer.enqueue(logging.makeLogRecord({"msg": "told", "levelno": logging.ERROR}))
    assert caplog.messages == []
    writer.wait(TIMEOUT_S)
    assert caplog.messages == ["told"]
