"""Fixtures for the tests of the group coordinator."""

import pytest

from ringlog.broker.groups.state.commands import LetGo
from ringlog.broker.groups.state.ledger import Ledger


@pytest.fixture
def crashed_before(monkeypatch):
    """Start each ledger with a crash on its first records, so that the next starts isolation."""
    create = Ledger.__init__

    def create_crashed(ledger, topic_uuid, partition):
        create(ledger, topic_uuid, partition)
        ledger.apply(LetGo(topic_uuid, partition, "", 0, crashed=(0, 500)))

    monkeypatch.setattr(Ledger, "__init__", create_crashed)
