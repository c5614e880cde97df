"""Dataclasses, structs and pydantic models as values, in producers, consumers and envelopes."""

import asyncio
import enum
import json
import subprocess
import sys
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from ringlog.client import AsyncConsumer, BatchProducer, Consumer, JsonSerializer, Record
from ringlog.client.errors import DeserializationFailed, InvalidArgument, SerializationFailed
from ringlog.client.values.typed_values import typed_deserializer
from ringlog.envelope import Envelope
from tests.fixtures.broker import InProcessBroker
from tests.fixtures.clients import make_topic
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import WAIT_TIMEOUT_S


class Model(pydantic.BaseModel, strict=True):
    order_id: UUID = pydantic.Field(alias="orderId")


class Refund(pydantic.BaseModel):
    total: pydantic.PositiveInt


class Colour(enum.Enum):
    RED = "red"


class Struct(msgspec.Struct):
    at: datetime
    price: Decimal
    colours: set[Colour]


@dataclass
class Order:
    total: int
    model: Model | None = None
    parent: Order | None = None


class Plain:
    pass


@dataclass
class HoldsPlain:
    plain: list[Plain]


MODEL = Model(orderId=UUID(int=7))
to_json = JsonSerializer()
to_checked_json = JsonSerializer(check_every_value=True)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Model, MODEL),
        (list[Model | Refund], [Refund(total=1), MODEL]),
        (Order, Order(1, MODEL, Order(2))),
        (Struct, Struct(datetime(2026, 1, 31, tzinfo=UTC), Decimal("1.10"), {Colour.RED})),
        (dict[UUID, Order], {UUID(int=1): Order(1)}),
    ],
)
def test_value_survives_json_and_an_envelope(kind, value):
    assert to_json(value) == to_json(value)  # only the first is converted in Python
    assert typed_deserializer(kind, None)(to_json(value)) == value
    message = Envelope(source="shop", type="order", payload=value).to_message()
    assert Envelope.from_record(Record(**message), kind).payload == value


def test_keys_that_release_0_3_0_wrote_are_read():
    class Job(pydantic.BaseModel):
        dry_run: bool = pydantic.Field(default=False, serialization_alias="dryRun")
        owner: str = pydantic.Field("", validation_alias=pydantic.AliasPath("users", 1))

    @pydantic.dataclasses.dataclass
    class Task:
        dry_run: bool = pydantic.Field(default=False, alias="dryRun")

    job = typed_deserializer(Job, None)(b'{"dryRun": true, "owner": "b"}')
    assert job == Job(dry_run=True, users=["a", "b"])
    assert typed_deserializer(Task, None)(b'{"dry_run": true}').dry_run


@pytest.mark.parametrize(
    ("hint", "value", "written"),
    [
        (dict[str, Any], {"total": Decimal("1.5")}, {"total": "1.5"}),
        (dict, {1: 2}, {"1": 2}),
        (list, [Refund(total=1)], [{"total": 1}]),
        (Decimal, "1.5", "1.5"),
        (
            datetime,
            datetime(2025, 10, 26, 2, 30, tzinfo=ZoneInfo("Europe/Berlin")),  # it occurs twice
            "2025-10-26T02:30:00+02:00",
        ),
    ],
)
def test_a_value_that_loses_nothing_is_sent(hint, value, written):
    for cls in (make_dataclass("A", [("x", hint)]), pydantic.create_model("A", x=(hint, ...))):
        assert json.loads(to_checked_json(cls(x=value))) == {"x": written}


def test_a_value_that_would_become_another_valid_one_can_be_refused():
    for hint, value in ((str | Decimal, Decimal(1)), (dict, {1: "a", "1": "b"})):
        with pytest.raises(ValueError, match="would arrive"):
            to_checked_json(pydantic.create_model("A", x=(hint, ...))(x=value))


def test_a_class_that_is_only_written_is_sent_with_one_warning(caplog):
    class Signup(pydantic.BaseModel):
        score: float
        password: str = pydantic.Field(exclude=True)

    for _ in range(2):
        assert to_json(Signup(score=1, password="")) == b'{"score":1.0}'
    assert caplog.text.count("Signup that its own class rejects at `$.password`") == 1
    with pytest.raises(SerializationFailed, match="nan"):
        Envelope(source="a", type="b", payload=Signup(score="nan", password="")).to_message()


def test_a_subclass_that_would_arrive_as_its_base_can_be_refused():
    @dataclass
    class Gift(Order):
        card: str = "hello"

    with pytest.raises(ValueError, match=r"Gift would arrive as Order - at `\$\.parent`"):
        to_checked_json(Order(1, parent=Gift(2)))


def test_sqlmodel_rows_are_loaded_and_validated():
    import sqlmodel  # slow to import

    class Row(sqlmodel.SQLModel, table=True):
        id: int = sqlmodel.Field(primary_key=True)
        total: Decimal

    engine = sqlmodel.create_engine("sqlite://")
    Row.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        session.add(row := Row(id=1, total=Decimal("9.5")))
        session.commit()
        data = to_json([row])
        session.commit()
        assert [json.loads(to_json(row))] == json.loads(data)
    engine.dispose()
    assert typed_deserializer(list[Row], None)(data)[0].total == Decimal("9.5")
    with pytest.raises(ValueError, match="total"):
        typed_deserializer(Row, None)(b'{"id": 1}')


@pytest.mark.parametrize("value", [b"{}", Plain(), [Plain()], Order(float("nan"))])
def test_value_without_a_json_form_is_refused(value):
    with pytest.raises((TypeError, ValueError), match="JSON"):
        to_json(value)


def test_secret_is_refused_unless_the_model_reveals_it():
    class Masked(pydantic.BaseModel):
        note: str = "**********"
        tokens: dict[str, list[pydantic.SecretStr | pydantic.SecretBytes]]

    class Revealed(pydantic.BaseModel):
        note: str = "**********"
        token: pydantic.SecretStr

        @pydantic.field_serializer("token", when_used="json")
        def reveal(self, token):
            return token.get_secret_value()

    assert to_json(Masked(tokens={}))  # later values are checked too
    for secret in ("hunter2", pydantic.SecretBytes(b"hunter2")):
        masked = Masked(tokens={"mail": [secret]})
        with pytest.raises(ValueError, match="secret in Masked"):
            to_json([masked])
        with pytest.raises(SerializationFailed, match="secret in Masked"):
            Envelope(source="shop", type="login", payload=masked).to_message()
    assert json.loads(to_json(Revealed(token="a"))) == {"note": "**********", "token": "a"}


@pytest.mark.parametrize(
    ("kind", "deserializer", "data", "value"),
    [
        (bytes, None, b"\xff", b"\xff"),
        (str, None, b'"a"', '"a"'),
        (str, "json", b'"a"', "a"),
        (Order | None, None, None, None),
        (Refund | None, None, None, None),
        (Order, msgspec.msgpack.decode, b"\x81\xa5total\x01", Order(1)),
        (Refund, msgspec.msgpack.decode, b"\x81\xa5total\x01", Refund(total=1)),
    ],
)
def test_type_combines_with_the_deserializer(kind, deserializer, data, value):
    assert typed_deserializer(kind, deserializer)(data) == value


@pytest.mark.parametrize("kind", [Plain, HoldsPlain, "Order", 5, list[Order | Struct]])
def test_type_that_no_record_could_have_is_refused_at_once(kind):
    with pytest.raises(InvalidArgument, match="unsupported value_type"):
        Consumer(bootstrap_servers="127.0.0.1:1", value_type=kind)


def test_invalid_model_in_an_envelope_is_a_deserialization_error():
    message = Envelope(source="shop", type="refund", payload={"total": 0}).to_message()
    with pytest.raises(DeserializationFailed, match="greater than 0"):
        Envelope.from_record(Record(**message), Refund)


def test_consumers_validate_values(tmp_path):
    async def replay(address):
        async with AsyncConsumer(
            bootstrap_servers=address, value_type=Order | None, deserialization_errors="skip"
        ) as consumer:
            return [record.value async for record in consumer.replay("orders")]

    with InProcessBroker(tmp_path) as broker:
        make_topic(broker.address, "orders")
        with BatchProducer(broker.address, value_serializer="json") as producer:
            for value in ({"total": "many"}, None, Order(3)):
                producer.send("orders", value)
        with Consumer(
            "orders", bootstrap_servers=broker.address, group_id="g", value_type=Order
        ) as consumer:
            for cause in (r"\$\.total", "tombstone"):
                with pytest.raises(DeserializationFailed, match=cause):
                    consumer.poll(WAIT_TIMEOUT_S)
            assert [record.value for record in consumer.poll(WAIT_TIMEOUT_S)] == [Order(3)]
        assert asyncio.run(replay(broker.address)) == [None, Order(3)]


TYPED_PROGRAM = """
from typing import Any, assert_type
from ringlog.client import AsyncConsumer, BatchProducer, Consumer, JsonSerializer, Record

class Order: ...

BatchProducer(key_serializer=str.encode, value_serializer=JsonSerializer())
Consumer(key_deserializer=bytes.decode, value_deserializer=lambda data: data.decode())

def bare(consumer: Consumer, record: Record) -> None:
    assert_type(record.value, Any)
    consumer.ack(record)

async def main() -> None:
    assert_type(Consumer("t").poll()[0].value, Any)
    typed = Consumer("t", value_type=Order)
    typed.run(lambda record: assert_type(record.value, Order))
    for one in typed:
        assert_type(one.value, Order)
        bare(typed, one)
    async for other in AsyncConsumer("t", value_type=list[Order]):
        assert_type(other.value, list[Order])
    optional = Consumer[Order | None]("t", value_type=Order | None)
    assert_type(optional.poll()[0].value, Order | None)
"""


@pytest.mark.long
def test_mypy_knows_the_type_of_values(tmp_path):
    (program := tmp_path / "program.py").write_text(TYPED_PROGRAM)
    command = [sys.executable, "-m", "mypy", program]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
