"""Stored bindings, revocations and priorities of the Celery transport keep their meaning.

`python -m tests.features.celery_transport.test_celery_format FOLDER` wrote the archive.
Never replace it.
"""

import sys
import tarfile
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest
from kombu import Exchange, Queue
from kombu.utils.json import dumps, loads

from ringlog.celery.payload import decode, encode
from tests.features.celery_transport.celery_shop import Shop
from tests.fixtures.archives import unpack
from tests.fixtures.paths import ROOT
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

pytestmark = pytest.mark.cluster

ARCHIVE = ROOT / "tests/compat/data_celery.tar.xz"


def write(folder):
    origin = {"origin": "gen1@test"}
    with (
        SecuredBroker(folder) as broker,
        Shop(broker, folder, credentials=str(broker.admin_key)) as shop,
        shop.app.connection() as connection,
    ):
        Queue("Videos", Exchange("media", "topic"), "video.#")(connection).declare()
        shop.send("mark", "last", queue="Videos", headers=origin, priority=9)
        shop.send("mark", "second", queue="Videos", headers=origin, priority=3)
        shop.app.control.revoke(shop.send("mark", "revoked", queue="Videos", headers=origin).id)
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add(
            folder / "data", "data", filter=lambda one: one.replace(uname="", gname="", deep=False)
        )


def test_the_topics_are_read(tmp_path):
    unpack(ARCHIVE, tmp_path)
    with SecuredBroker(tmp_path) as broker:
        key = str(broker.add_user("shop", topic="celery*", group="celery*"))
        with Shop(broker, tmp_path, credentials=key) as shop:
            shop.send("mark", "first", exchange="media", routing_key="video.new")
            with shop.worker("one", "-P", "solo", "-Q", "Videos"):
                until(lambda: all(map(shop.runs, ["first", "second", "last"])))
    assert shop.runs("first") < shop.runs("second") < shop.runs("last")
    assert not shop.runs("revoked")


@pytest.mark.parametrize(
    "header",
    [
        "Grüße",
        ["\ud800"],
        1.0,
        float("nan"),
        float("inf"),
        10**19,
        (1, None),
        {1: True},
        {None: 1},
        b"\xff",
        Decimal("1.10"),
        UUID(int=1),
        datetime(2030, 1, 1, tzinfo=UTC),
    ],
)
def test_a_header_arrives_as_through_kombus_encoder(header):
    message = {"headers": {"mine": header}}
    expected = repr(loads(dumps(message)))
    assert repr(loads(encode(message))) == expected
    assert repr(decode(encode(message))) == expected


def test_a_header_that_kombu_refuses_is_refused():
    with pytest.raises(TypeError, match="set"):
        encode({"headers": {"mine": {1}}})


if __name__ == "__main__":
    write(Path(sys.argv[1]))
