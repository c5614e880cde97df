"""A change does only what its confirmation showed."""

import re

import pytest

from ringlog.client import Admin
from ringlog.tools.cli import main
from tests.fixtures.clients import fill
from tests.fixtures.console import correct_and_rewind, fail_records


@pytest.fixture
def admin(broker):
    with Admin(broker.address) as client:
        client.create_topic("orders")
        yield client


def save(page, changes):
    (loss,) = re.findall(r'name="accepted" value="([^"]*)"', page.html)
    return page.submit(accepted=loss, **changes)


def test_a_retention_says_what_goes_now_and_what_later(broker, admin, browser, capsys):
    fill(broker.address, "orders", 70)
    admin.reset_group("billing", "orders", {0: 10}, create=True)
    text = "billing would lose 0 unprocessed records now, and its other 60 later"
    assert text in browser.open("/topics/orders/settings").submit(**{"retention.ms": "1h"}).text
    words = ["topic", "alter", "orders", "--config", "retention.ms=1h", "--dry-run"]
    assert main([*words, "-b", broker.address]) == 0
    assert text in capsys.readouterr().out


def test_a_setting_and_a_deletion_ask_again_if_a_loss_has_grown(broker, admin, browser):
    fill(broker.address, "orders", 560)
    admin.reset_group("billing", "orders", {0: 500}, create=True)
    changes = {"retention.bytes": "0"}
    setting = browser.open("/topics/orders/settings").submit(**changes)
    deletion = browser.open("/topics/orders/delete")
    admin.reset_group("billing", "orders", "earliest")
    for asked_again in (save(setting, changes), deletion.submit(confirm="orders")):
        assert "would now lose 560 unprocessed records, and not 60" in asked_again.text
    assert admin.describe_topic("orders").config["retention.bytes"] == "-1"

    admin.reset_group("billing", "orders", {0: 495})
    assert "Set retention.bytes" in save(setting, changes).text


def test_an_action_covers_whole_records_and_names_corrections(broker, admin, browser):
    correct_and_rewind(broker.address, admin)
    page = browser.open("/dead-letters/orders/billing")
    assert "2 records, with 4 dead letters" in page.text
    forms = {
        "card declined" in form.text: form
        for form in (page.follow("Discard these", index) for index in (0, 1))
    }
    assert len(page.links("Discard these")) == len(forms) == 2
    assert "the corrected value of 1 record" in forms[True].text
    assert "2 dead letters" in forms[False].text
    assert "They stand for the 1 record below" in forms[False].text
    assert "Discarded 2 dead letters" in forms[False].submit(confirm="billing").text
    pending = admin.list_dead_letters("orders", "billing", pending=True)
    assert {letter.record.value for letter in pending} == {b"one", b"corrected"}
    redrive = browser.open("/dead-letters/orders/billing/redrive")
    assert "1 record will be sent with a corrected value" in redrive.text


def test_resending_twice_changes_nothing(broker, admin, browser):
    fail_records(broker.address, {b"one": "card declined"})
    form = browser.open("/dead-letters/orders/billing/resend", partition=0, offset=0)
    assert "Resent the corrected record" in form.submit(value="two").text
    again = form.submit(value="two")
    assert (again.status, "Nothing changed" in again.text) == (200, True)


def test_a_partition_cannot_get_two_offsets(admin, browser):
    admin.reset_group("billing", "orders", "earliest", create=True)
    page = browser.open("/groups/billing/reset", topic="orders", to="offsets", offsets="0=0,0=5")
    assert (page.status, "names a partition twice" in page.text) == (400, True)
