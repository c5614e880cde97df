"""Tests that a topic with many partitions does not monopolize the workers."""

from functools import partial
from unittest import mock

import pytest

from ringlog.broker.runtime.fair_queue import JOBS_PER_THREAD
from ringlog.broker.runtime.topic_tasks import SLICE, TopicQueues, run_in_slices
from ringlog.client.protocol import messages as m
from tests.unit.broker.core_bench import Bench, FakeReply

MANY = 2 * SLICE + 1


def send_create(bench: Bench, name: str, partitions: int) -> FakeReply:
    body = m.CreateTopicRequest(name, partitions, -1, {}, b"", 10_000)
    return bench.send(m.ApiKey.CREATE_TOPIC, body)


def test_topics_alternate_and_a_failed_job_frees_its_slot() -> None:
    bench, ran, ended = Bench(), list[str](), mock.Mock()
    turns = TopicQueues(bench, threads=1)
    for _ in range(JOBS_PER_THREAD):
        turns.run("c", mock.Mock(side_effect=KeyError), ended)
    for name in ("a1", "a2", "a3", "b1", "b2"):
        turns.run(name[0], partial(ran.append, name), ended)
    assert len(bench.calls) == JOBS_PER_THREAD
    bench.settle()
    assert ran == ["a1", "b1", "a2", "b2", "a3"]
    assert ended.call_count == JOBS_PER_THREAD + 5


@pytest.mark.parametrize("count", [0, SLICE, MANY])
def test_slices_cover_every_item(count: int) -> None:
    bench, ran, ended = Bench(), list[int](), mock.Mock()
    run_in_slices(bench, range(count), ran.append, ended)
    bench.settle()
    assert ran == list(range(count))
    ended.assert_called_once_with(None, None)


def test_first_error_stops_the_slices() -> None:
    bench, ended, error = Bench(), mock.Mock(), KeyError()
    fn = mock.Mock(side_effect=[None, error])
    run_in_slices(bench, range(MANY), fn, ended)
    bench.settle()
    assert fn.call_count == 2
    ended.assert_called_once_with(None, error)


def test_small_topic_is_created_while_a_large_one_is_in_progress() -> None:
    bench = Bench(worker_threads=1)
    files = bench.core.partitions.files
    with mock.patch.object(files, "create", wraps=files.create) as create:
        large = send_create(bench, "large", 100)
        while not create.called:
            bench.step()
        small = send_create(bench, "small", 1)
        while not small.done:
            bench.step()
            # Timers and the flusher do not wait for workers.
            bench.hold_calls = True
            bench.settle()
            bench.hold_calls = False
        assert create.call_count < 100
    bench.settle()
    small.result(m.CreateTopicResponse)
    large.result(m.CreateTopicResponse)


@pytest.mark.parametrize("name", ["rename_to_deleted", "remove_renamed"])
def test_deleting_a_large_topic_does_not_occupy_a_worker_for_long(name: str) -> None:
    bench = Bench()
    bench.create("t", MANY)
    files = bench.core.partitions.files
    with mock.patch.object(files, name, wraps=getattr(files, name)) as step:
        reply = bench.send(m.ApiKey.DELETE_TOPIC, m.DeleteTopicRequest("t", b"", 10_000))
        while not step.called:
            bench.step()
        assert step.call_count == SLICE
        bench.settle()
    reply.result(m.Done)
    assert not [name for name in files.root.names() if name.startswith("t-")]
