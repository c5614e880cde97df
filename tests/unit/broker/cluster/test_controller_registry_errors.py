"""Failed registry writes are retried, rolled back or reported."""

from typing import Any
from unittest import mock

import pytest

from ringlog.broker.cluster.controller import RETRY_MS
from ringlog.client.errors import DiskFull, RequestTimedOut
from ringlog.client.protocol import messages as m
from ringlog.registry.errors import ChangeUnknown, RegistryUnreachable
from ringlog.storage import errors as storage
from tests.unit.broker.cluster.test_controller import (
    CHANGES,
    create,
    delete,
    send_create,
    send_delete,
)
from tests.unit.broker.cluster_bench import ClusterBench
from tests.unit.broker.core_bench import Bench, batch

FULL = storage.DiskFull("no room")


def refusing(bench: Bench, step: str, error: Exception) -> Any:
    return mock.patch.object(bench.registry, step, side_effect=error)


@pytest.mark.parametrize("error", [RegistryUnreachable("away"), ChangeUnknown("who knows")])
def test_step_is_retried_when_the_registry_returns(error: Exception) -> None:
    bench = Bench()
    for step, send in (("set_online", send_create), ("remove_topic", send_delete)):
        with refusing(bench, step, error):
            reply = send(bench)
            bench.settle()
            bench.advance(3 * RETRY_MS)
        assert not reply.done
        bench.advance(RETRY_MS)
        assert reply.body is not None


def test_topic_that_cannot_be_created_or_rolled_back_is_removed_once_there_is_space(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench()
    with refusing(bench, "set_online", FULL), refusing(bench, "mark_deleting", FULL):
        with pytest.raises(DiskFull):
            bench.create()
        bench.advance(3 * RETRY_MS)
    assert "topic t is creating: no room" in caplog.text
    bench.advance(RETRY_MS)
    assert (list(bench.registry.view().topics), bench.failure) == ([], None)


@pytest.mark.parametrize(
    ("step", "change"),
    list(
        zip(
            ("create_topic", "mark_deleting", "alter_topic", "add_partitions"), CHANGES, strict=True
        )
    ),
)
def test_change_on_a_full_disk_is_rejected_and_changes_nothing(
    step: str, change: tuple[m.ApiKey, m.Message]
) -> None:
    bench = Bench()
    bench.create()
    with refusing(bench, step, FULL), pytest.raises(DiskFull):
        bench.request(*change, m.Done)
    assert (bench.produce(batch()), bench.failure) == ([0], None)


@pytest.mark.parametrize(
    ("step", "change"), [("remove_topic", CHANGES[1]), ("set_online", CHANGES[3])]
)
def test_change_whose_last_step_hits_a_full_disk_is_not_reported_as_rejected(
    step: str, change: tuple[m.ApiKey, m.Message]
) -> None:
    bench = Bench()
    bench.create()
    with refusing(bench, step, FULL), pytest.raises(RequestTimedOut, match=r"no room.*has started"):
        bench.request(*change, m.Done)


def test_late_cleanup_by_a_broker_is_recorded_when_the_registry_returns() -> None:
    cluster = ClusterBench(3)
    create(cluster)
    cluster.kill(3)
    cluster.settle()
    delete(cluster)
    with refusing(cluster.controller, "confirm_deleted", RegistryUnreachable("away")) as confirm:
        cluster.start(3)
        cluster.advance(1_000)
    assert confirm.called
    cluster.advance(2 * RETRY_MS)
    assert cluster.shared.state.deleted == {}
