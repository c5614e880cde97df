"""Types on subjects that exist, fields that a schema lacks, and the worker."""

import json
import os
import subprocess
from dataclasses import make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Literal

import pydantic
import pytest

from ringlog.client import BatchProducer
from ringlog.schemas import AvroDeserializer, AvroSerializer, SchemaRefused
from ringlog.tools.cli import main
from ringlog.tools.launch.broker_process import PROGRAM
from tests.features.schemas.generated import REQUIRED, LocalRegistry, Size, make_class
from tests.fixtures.clients import make_topic
from tests.fixtures.schema_registry import record

FIRST = b"\0\0\0\0\1"


def order(**fields):
    rows = [(k, *one) if isinstance(one, tuple) else (k, one) for k, one in fields.items()]
    return make_dataclass("Order", rows)


def registry_with(schema):
    registry = LocalRegistry()
    registry.texts.append(json.dumps(schema))
    return registry


def test_a_hand_written_schema_is_used_and_extended():
    at = {"type": "long", "logicalType": "timestamp-millis"}
    price = {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}
    registry = registry_with(record("a.Order", count="int", at=at, price=price, note=("bytes", "")))
    old = order(count=int, at=datetime, price=Decimal)
    values = {"count": 1, "at": datetime(2026, 1, 1, tzinfo=UTC), "price": Decimal("1.5")}
    encode = AvroSerializer(registry, "s", old)
    assert encode(old(**values)).startswith(FIRST)
    with pytest.raises(ValueError, match=r"at `\$\.count`"):
        encode(old(**values | {"count": 2**31}))
    finer = old(**values | {"at": values["at"].replace(microsecond=1)})
    assert encode(finer) == encode(old(**values))
    strict = AvroSerializer(registry, "s", old, check_every_value=True)
    strict(old(**values))
    with pytest.raises(ValueError, match=r"at `\$\.at`"):
        strict(finer)

    new = order(count=int, at=datetime, price=Decimal, a=(Size, Size.SMALL), b=(Size, Size.LARGE))
    data = AvroSerializer(registry, "s", new)(new(**values))
    assert AvroDeserializer(registry, old)(data) == old(**values)
    latest = json.loads(registry.texts[1])
    assert latest["name"] == "a.Order"
    assert [one["type"] for one in latest["fields"][:3]] == ["int", at, price]


@pytest.mark.parametrize(
    "change", [{"coupon": str | None}, {"size": Literal["small"]}, {"at": datetime}, {"note": str}]
)
def test_a_type_that_cannot_read_the_backlog_is_refused(change):
    fields = {"size": Literal["small", "large"], "at": int, "note": str | None}
    AvroSerializer(registry := LocalRegistry(), "s", order(**fields))
    with pytest.raises(SchemaRefused):
        AvroSerializer(registry, "s", order(**fields | change))


def test_subjects_of_release_0_3_0_stay_in_use():
    paid, owed = (make_class("struct", name, {}, tag=True) for name in ("Paid", "Owed"))
    as_json = {"type": "string", "logicalType": "ringlog-json"}
    schema = record(size="string", event=(as_json, "null"), note=(["null", "string"], None))
    registry = registry_with(schema)
    fields = {"size": Size, "event": paid | owed, "note": str | None}
    stored = FIRST + b'\x0asmall\x1e{"type":"Owed"}\0'
    for cls in (order(**fields), order(**fields, added=(int, 0))):
        value = cls(Size.SMALL, owed(), None)
        assert AvroDeserializer(registry, cls)(stored) == value
        assert AvroSerializer(registry, "s", cls)(value)[5:].startswith(stored[5:])
    assert len(registry.texts) == 2


def test_a_default_of_the_wrong_type_does_not_stop_a_reader():
    registry = registry_with(record(item=("string", None)))
    assert AvroDeserializer(registry, order(item=str))(FIRST + b"\2a").item == "a"


def test_the_bytes_of_a_model_are_written_as_they_are():
    in_base64 = {"ser_json_bytes": "base64", "val_json_bytes": "base64"}
    for data, options in ((b"abc", {}), (b"\xff\xfe\xfb", in_base64)):
        cls = make_class("model", "Order", {"blob": (bytes, REQUIRED)}, **options)
        for kind in ("bytes", {"type": "fixed", "name": "Three", "size": 3}):
            written = AvroSerializer(registry_with(record(blob=kind)), "s", cls)(cls(blob=data))
            assert (written[:5], written[-3:]) == (FIRST, data)


def test_records_with_the_same_fields_are_never_confused():
    registry = registry_with([record("Paid", cents="long"), record("Owed", cents="long")])
    assert AvroDeserializer(registry)(FIRST + b"\2\2") == {"-type": "Owed", "cents": 1}
    paid, owed = (make_class("model", n, {"cents": (int, REQUIRED)}) for n in ("Paid", "Owed"))
    with pytest.raises(ValueError, match="tag of its class"):
        AvroDeserializer(registry, paid | owed)(FIRST + b"\2\2")


def test_a_field_that_the_schema_lacks_is_refused(caplog):
    base = pydantic.create_model("Order", item=(str, ...))
    gift = pydantic.create_model("Gift", __base__=base, card=(str, "hello"))
    encode = AvroSerializer(registry := LocalRegistry(), "s", base, unknown_fields="warn")
    strict = AvroSerializer(registry, "s", base)
    for value in (gift(item="tea"), {"item": "tea", "card": "hello"}):
        assert encode(value) == strict(base(item="tea"))
        with pytest.raises(ValueError, match=r"Order\.card"):
            strict(value)
    assert caplog.text.count("'Order.card' is not sent") == 1


APP = """
import pydantic

class Order(pydantic.BaseModel):
    count: pydantic.PositiveInt
    cents: pydantic.PositiveInt

def charge(order: Order):
    print("charged", order.cents, flush=True)
"""


def test_the_worker_and_dlq_show_read_avro(broker, url, tmp_path, capfd, monkeypatch):
    (tmp_path / "shop.py").write_text(APP)
    make_topic(broker.address, "t")
    cls = order(count=int, cents=int)
    encode = AvroSerializer(url, "t-value", cls)
    with BatchProducer(broker.address) as producer:
        for value in (encode(cls(1, 5)), encode(cls(0, 0)), '{"count": 1, "cents": 6}'):
            producer.send("t", value)
    words = ["worker", "shop:charge", "--topic=t", "--group=g", "--until-end", "--processes=1"]
    words += ["--schema-registry", url, "-b", broker.address]
    subprocess.run([*PROGRAM, *words], env={**os.environ, "PYTHONPATH": str(tmp_path)}, check=True)
    assert capfd.readouterr().out == "charged 5\ncharged 6\n"
    monkeypatch.setenv("RINGLOG_SCHEMA_REGISTRY_URL", url)
    assert main(["dlq", "show", "t", "g", "--json", "-b", broker.address]) == 0
    letter = json.loads(capfd.readouterr().out)
    assert json.loads(letter["value"]) == {"count": 0, "cents": 0}
    assert "invalid count, cents" in letter["reason"]
