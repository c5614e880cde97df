"""One broker for all tests here, each of which has topics, a group and an id of its own."""

import itertools

import pytest

from tests.features.transactions.native.pipeline import Pipeline
from tests.fixtures.broker import InProcessBroker

_numbers = itertools.count()


@pytest.fixture(scope="package")
def address(tmp_path_factory):
    with InProcessBroker(tmp_path_factory.mktemp("transactions")) as broker:
        yield broker.address


@pytest.fixture
def pipeline(address):
    with Pipeline(address, f"p{next(_numbers)}") as made:
        yield made
