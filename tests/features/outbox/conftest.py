"""Databases with an outbox."""

from contextlib import closing

import pytest

from ringlog._outbox import rows
from ringlog.testing import LocalBroker
from tests.features.outbox.shop import Shop


@pytest.fixture(params=["sqlite", "postgresql", pytest.param("mariadb", marks=pytest.mark.peers)])
def database_url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/shop.db"
    server = request.getfixturevalue("postgres" if request.param == "postgresql" else "mariadb")
    return server.new_database()


@pytest.fixture
def shop(database_url):
    """The application, on each kind of database."""
    with closing(Shop(database_url)) as shop:
        yield shop


@pytest.fixture
def small_shop(tmp_path):
    """The application, for tests in which the kind of database does not matter."""
    with closing(Shop(f"sqlite:///{tmp_path}/small.db")) as shop:
        yield shop


@pytest.fixture
def reported(caplog):
    """Returns the errors that the outbox has logged."""
    return lambda: [
        one.getMessage()
        for one in caplog.records
        if (one.name, one.levelname) == ("ringlog.outbox", "ERROR")
    ]


@pytest.fixture(autouse=True)
def nothing_logged_yet():
    rows._warn_of_tracing.cache_clear()


@pytest.fixture
def local():
    with LocalBroker() as broker:
        broker.create_topic("orders")
        yield broker
