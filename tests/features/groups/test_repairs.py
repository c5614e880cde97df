"""A reset knows the other stages of a pipeline, and a pause lasts, also in a cluster's copy."""

import re

import pytest

from ringlog.client import Admin, Consumer, InvalidArgument, errors
from ringlog.tools.cli import main
from tests.features.backup.conftest import site  # noqa: F401 a fixture
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.mirror import Pair
from tests.fixtures.waiting import until

STAGES = (("orders", "pricer", "sales"), ("sales", "adder", "sums"), ("sums", "table", None))


def run_stages(address):
    for topic, group_id, output in STAGES:
        with Consumer(topic, group_id=group_id, bootstrap_servers=address) as consumer:
            handler = (lambda record: record.value) if output else (lambda _record: None)
            consumer.run(handler, output=output, until_end=True)


def repair(address):
    """Run three stages on five records, and then again after a rewind of the first."""
    make_topic(address, "orders", 5)
    with Admin(address) as admin:
        admin.create_topic("sales")
        admin.create_topic("sums")
        run_stages(address)
        admin.reset_group("pricer", "orders", "earliest")
        run_stages(address)
        admin.pause_group("pricer", reason="wrong prices")


def check_what_is_known(admin):
    assert admin.describe_group("pricer").pause.reason == "wrong prices"
    preview = admin.preview_reset("pricer", "orders", "earliest")
    assert preview.outputs == {"sales": ("adder",), "sums": ("table",)}
    for topic, group_id, _ in STAGES[1:]:
        for call in (admin.preview_reset, admin.reset_group):
            with pytest.raises(
                InvalidArgument, match=r"twice.* pricer was rewound.*--offset 0="
            ) as refusal:
                call(group_id, topic, "earliest")
        offset = int(re.search(r"--offset 0=(\d+)", refusal.value.hint)[1])
        assert admin.preview_reset(group_id, topic, {0: offset}).repeated == 5


def test_a_reset_that_would_count_outputs_twice_is_refused(tmp_path):
    with InProcessBroker(tmp_path) as broker:
        repair(broker.address)
    with InProcessBroker(tmp_path) as broker, Admin(broker.address) as admin:
        check_what_is_known(admin)
        with pytest.raises(InvalidArgument, match="twice"):
            admin.reset_group("new", "sums", "earliest", create=True)
        words = ["group", "reset", "table", "sums", "--to", "earliest", "-b", broker.address]
        assert main(words) != 0
        assert admin.describe_group("table").lag == 0
        assert main([*words, "--allow-repeats"]) == 0
        assert admin.describe_group("table").lag == 10
        admin.reset_group("table", "sums", {0: 2})  # a move forward repeats nothing more
        admin.delete_records("sums", 0, -1)
        admin.reset_group("table", "sums", {0: 0})
        admin.delete_topic("sales")
        make_topic(broker.address, "sales", 9)
        admin.reset_group("new", "sales", "earliest", create=True)


def test_a_restore_keeps_the_pause_and_the_stages(site):  # noqa: F811 the fixture
    with site.source() as source:
        repair(source.address)
        site.now(source)
    with site.target() as target, Admin(target.address) as admin:
        assert "group 'pricer' was paused" in site.restore(target, gap=None)
        check_what_is_known(admin)


def test_a_mirror_copies_the_stages_the_pause_and_its_end(tmp_path):
    def pause_at(one):
        return {row.group_id: row.pause for row in one.admin.list_groups()}.get("pricer")

    with Pair(tmp_path) as pair:
        repair(pair.first.address)
        with pair.mirror():
            until(lambda: pause_at(pair.second))
            with pytest.raises(errors.ReadOnly):
                pair.second.admin.resume_group("pricer")
            pair.promote(pair.second)
            check_what_is_known(pair.second.admin)
            pair.second.admin.resume_group("pricer")
            pair.promote(pair.first)
        assert pause_at(pair.first) is None
