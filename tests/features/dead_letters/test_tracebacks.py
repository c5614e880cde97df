"""A dead letter has the traceback of the exception that failed its last attempt."""

import logging
import os
import traceback
from pathlib import Path

import pytest

from ringlog.client import Admin, BatchProducer, RejectRecord
from ringlog.client.group.failure_reasons import MAX_TRACEBACK_BYTES, traceback_of
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic, read
from tests.fixtures.consumer_group import GROUP, TOPIC, member
from tests.fixtures.waiting import until


def descend(depth, error):
    if not depth:
        raise error
    (descend_again if depth % 2 else descend)(depth - 1, error)


def descend_again(depth, error):
    descend(depth, error)


@pytest.fixture(autouse=True)
def without_log(caplog):
    """The exception's text has a lone surrogate, which xdist cannot send in a captured log."""
    caplog.set_level(logging.CRITICAL, "ringlog.client")


def raised():
    """Return an exception with a deep stack, a cause and a long message that is not Unicode."""
    try:
        try:
            descend(60, OSError("the cause"))
        except OSError:
            descend(60, ValueError("é\udcff" * 50_000 + "the end"))
    except ValueError as error:
        return error


def dead_letters(broker, *reasons):
    with member(broker.address, max_attempts=1) as consumer, Admin(broker.address) as admin:
        for record, reason in zip(read(consumer, len(reasons)), reasons, strict=True):
            (consumer.reject if record.offset % 2 else consumer.nack)(record, reason=reason)
        until(lambda: admin.describe_group(GROUP).partitions[0].parked == len(reasons))
        return admin.list_dead_letters(TOPIC, GROUP)


def test_traceback_is_bounded_and_leaves_the_other_headers_and_the_group_log_alone(broker):
    make_topic(broker.address, TOPIC, 4)
    *with_one, text, unraised = dead_letters(broker, raised(), raised(), "text", KeyError())
    for letter in with_one:
        assert len(letter.traceback.encode()) <= MAX_TRACEBACK_BYTES
        assert letter.traceback.count(", in raised\n") == 2
        assert "OSError: the cause" in letter.traceback
        assert letter.traceback.endswith("the end\n")
        assert (letter.reason[:13], len(letter.reason), letter.headers) == (
            "ValueError: é",
            256,
            (),
        )
        assert [name for name, _ in letter.record.headers[1:]] == list(dict(text.record.headers))
    assert text.traceback == unraised.traceback == ""
    logs = [path.read_bytes() for path in Path(broker.config.data_dir).glob("__groups-*/*.log")]
    assert any(b"ValueError" in log for log in logs)
    assert not any(b"Traceback" in log for log in logs)


def test_record_is_dead_lettered_without_a_traceback_that_does_not_fit(tmp_path):
    with InProcessBroker(tmp_path, max_message_bytes=65_536) as broker:
        make_topic(broker.address, TOPIC)
        with BatchProducer(broker.address) as producer:
            producer.send(TOPIC, os.urandom(63_000))
        (letter,) = dead_letters(broker, raised())
    assert (letter.reason[:10], letter.traceback) == ("ValueError", "")


def fail_twice(link, number):
    try:
        descend(number % 2, KeyError(number))
    except KeyError as first:
        second = RejectRecord(f"order {number}")
        if link == "note":
            first.add_note("a note")
        if link == "cycle":
            first.__cause__ = second
        causes = {"cause": first, "hidden": None, "unraised": OSError()}
        if link in causes:
            raise second from causes[link]
        descend(0, second)


@pytest.mark.parametrize("link", ["cause", "context", "hidden", "unraised", "cycle", "note"])
def test_remembered_frames_give_the_text_that_python_prints(link):
    for number in range(4):
        with pytest.raises(RejectRecord) as raised:
            fail_twice(link, number)
        assert traceback_of(raised.value) == "".join(traceback.format_exception(raised.value))
