"""A filtered redrive or discard has no limit on the dead letters that it skips."""

import subprocess
import sys

import pytest

from ringlog.client import Admin, BatchProducer, Consumer
from ringlog.testing import LocalBroker
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

KILLED_HALFWAY = """
import os, sys
from ringlog.client import Admin
from ringlog.client.admin import redrive_member

redrive_member.SESSION_MS = 6_000
redrive_member.HEARTBEAT_INTERVAL_MS = 500
ack = redrive_member.RedriveMember.ack

def die_before_ack(member, number, offsets, handed_end):
    if offsets and offsets[0] > int(sys.argv[2]):
        os._exit(9)
    return ack(member, number, offsets, handed_end)

redrive_member.RedriveMember.ack = die_before_ack
Admin(sys.argv[1]).redrive("t", "g", match=lambda letter: letter.offset % 2)
"""


def reject_numbers(address, count):
    with Admin(address) as admin:
        admin.create_topic("t")
        with BatchProducer(address, raise_on_failure=True) as producer:
            producer.send_many("t", map(str, range(count)))
        with Consumer("t", group_id="g", bootstrap_servers=address) as consumer:
            consumer.run(lambda record: consumer.reject(record, "no"), until_end=True)
        until(lambda: admin.count_dead_letters("t", "g") == count)


def copies(address, count):
    with Consumer(bootstrap_servers=address) as consumer:
        records = consumer.replay("t", include_redriven=True)
        return [int(one.value) for one in records if one.offset >= count]


@pytest.mark.parametrize(
    "count", [22_000, pytest.param(1_000_000, marks=[pytest.mark.long, pytest.mark.timeout(1800)])]
)
def test_every_second_dead_letter_is_redriven_once_through_kills(count, caplog):
    caplog.set_level("CRITICAL", "ringlog.client")
    with LocalBroker() as broker, Admin(broker.address) as admin:
        reject_numbers(broker.address, count)
        words = [sys.executable, "-c", KILLED_HALFWAY, broker.address, str(count * 3 // 4)]
        assert subprocess.run(words, check=False).returncode == 9
        broker.kill()
        broker.restart()
        until(lambda: not admin.describe_group("g.redrive").members)
        admin.alter_group("g.redrive", session_timeout_ms=30_000)
        assert not admin.redrive("t", "g", match=lambda letter: letter.offset % 2).stopped
        assert copies(broker.address, count) == list(range(1, count, 2))
        assert admin.describe_group("g.redrive").health == "ok"
        discarded = admin.discard_dead_letters("t", "g", match=lambda letter: letter.offset % 4)
        assert discarded == admin.count_dead_letters("t", "g", pending=True) == count // 4


def test_the_broker_makes_many_copies_for_a_user_who_may_only_redrive(tmp_path, monkeypatch):
    with SecuredBroker(tmp_path) as broker:
        monkeypatch.setenv("RINGLOG_CREDENTIALS", str(broker.admin_key))
        reject_numbers(broker.address, 300)
        key = broker.add_user("operator", "read", topic="t", group="g")
        with broker.admin() as admin:
            admin.allow("operator", "redrive", topic="t")
        with broker.admin(key) as admin:
            assert admin.redrive("t", "g", only_this_group=True).redriven == 300
        assert copies(broker.address, 300) == list(range(300))
