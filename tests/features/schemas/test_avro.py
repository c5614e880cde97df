"""Avro in the native clients, pub/sub, the command line and the console."""

import asyncio
import enum
import json
import math
import socket
import struct
import time
from dataclasses import asdict, dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, Literal, NotRequired, TypedDict
from uuid import UUID, uuid4

import msgspec
import pytest

from ringlog.client import BatchProducer
from ringlog.pubsub import Publisher, SchemaError, dead_letter_topic, get_async_pubsub, get_pubsub
from ringlog.pubsub.trustgraph_codec import TrustGraphCodec
from ringlog.schemas import AvroDeserializer, AvroSerializer, SchemaRefused, avro_schema
from ringlog.schemas import SchemaRegistryUnavailable as Unavailable
from ringlog.tools.cli import main
from ringlog.tools.launch.ports import free_port
from tests.features.console.conftest import Browser
from tests.fixtures.clients import make_topic, read
from tests.fixtures.console import MARKUP, console_for
from tests.fixtures.schema_registry import record, registry_for
from tests.fixtures.waiting import until

FLOW = "flow:tg:orders"


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Node:
    name: str
    children: list[Node] = field(default_factory=list)


@dataclass
class Everything:
    at: datetime
    day: date | None
    price: Decimal
    tree: Node
    other: Node | None = None
    id: UUID = field(default_factory=uuid4)
    blob: bytes = b"\xff"
    ratio: float | int | None = 0.5
    colour: Colour = Colour.RED
    size: Literal[1, 2] = 1
    extra: dict[str, Any] = field(default_factory=dict)
    counts: dict[int, set[str]] = field(default_factory=dict)
    pair: tuple[int, str] = (1, "a")


@dataclass
class Order:
    item: str
    count: int = 1


def framed(schema_id, payload):
    return struct.pack(">bi", 0, schema_id) + payload


def test_values_of_every_type_return_unchanged(url):
    encode, decode = AvroSerializer(url, "s", Everything), AvroDeserializer(url, Everything)
    at, tree = datetime(1969, 1, 2, 3, 4, 5, 6, UTC), Node("é", [Node("b")])
    for value in (
        Everything(at, None, Decimal("1.10"), tree),
        Everything(at, date(2026, 1, 1), Decimal(0), tree, tree, ratio=2**62 + 1, blob=b"\0\x80"),
        Everything(at, None, Decimal(1), tree, ratio=None, extra={"a": [1, None], "b": "x"}),
        Everything(at, None, Decimal(1), tree, ratio=math.inf, counts={3: {"x"}}),
        None,
    ):
        assert decode(encode(value)) == value
    assert avro_schema(Everything) == avro_schema(Everything)  # no default comes from uuid4
    with pytest.raises(ValueError, match=r"time zone - at `\$\.at`"):
        encode(Everything(at.replace(tzinfo=None), None, Decimal(1), tree))
    with pytest.raises(ValueError, match=r"got int - at `\$\.tree\.children\[0\]\.name`"):
        encode(Everything(at, None, Decimal(1), Node("a", [Node(7)])))


class Sparse(TypedDict):
    size: NotRequired[int]


class Terse(msgspec.Struct, omit_defaults=True):
    name: str = "none"
    retries: int | None = 3
    unset: int | msgspec.UnsetType = msgspec.UNSET


@dataclass
class Loose:
    sparse: Sparse
    terse: Terse
    note: str = None
    limit: float = math.inf


def test_omitted_fields_return_as_they_were(url):
    encode, decode = AvroSerializer(url, "s", Loose), AvroDeserializer(url, Loose)
    for value in (Loose({}, Terse()), Loose({"size": 0}, Terse("a", None, 0), "", 1.5)):
        assert decode(encode(value)) == value
    with pytest.raises(TypeError, match="union"):  # the bytes would return as base64 text
        AvroSerializer(url, "t", str | bytes)


def test_pubsub_gives_none_the_default_as_with_json(broker, url, tmp_path):
    settings = {"ringlog_bootstrap_servers": broker.address, "pubsub_state_dir": str(tmp_path)}
    with get_pubsub(schema_registry_url=url, **settings) as pubsub:
        pubsub.create_producer(FLOW, Order).send(Order("tea", None))
        consumer = pubsub.create_consumer(FLOW, "s", Order, "earliest")
        assert consumer.receive(30_000).value() == Order("tea", 1)


def test_what_trustgraph_sends_against_its_types_stays_json(broker, url, tmp_path):
    serializer = SimpleNamespace(
        dataclass_to_dict=asdict, dict_to_dataclass=lambda data, cls: cls(**data)
    )
    codec, sent = TrustGraphCodec(Order, serializer), [Order(None), Order(7), Order("a", math.inf)]
    settings = {"ringlog_bootstrap_servers": broker.address, "pubsub_state_dir": str(tmp_path)}
    with get_pubsub(schema_registry_url=url, **settings) as pubsub:
        typed, raw = pubsub.subscribe(FLOW, codec), pubsub.subscribe(FLOW, bytes)
        for message in sent:
            pubsub.create_producer(FLOW, codec).send(message)
        assert [typed.receive(30_000).value() for _ in sent] == sent
        assert [raw.receive(30_000).value()[:1] for _ in sent] == [b"\0", b"{", b"{"]


@pytest.mark.parametrize("mode", ["ordered", pytest.param("shared", marks=pytest.mark.long)])
def test_a_long_outage_blocks_no_poll_and_dead_letters_nothing(broker, clients, mode):
    make_topic(broker.address, "orders")
    with registry_for(broker.address) as url, BatchProducer(broker.address) as producer:
        producer.send("orders", AvroSerializer(url, "s", Order)(Order("tea")))
    port, decode = int(url.rpartition(":")[2]), AvroDeserializer(url, Order)
    with clients.consumer(
        broker.address,
        "orders",
        group_id="g",
        group_mode=mode,
        auto_offset_reset="earliest",
        value_deserializer=lambda data: decode(data).item,
        deserialization_errors="dead-letter",
        max_processing_ms=1_000,
        max_attempts=1,
    ) as consumer:
        with socket.create_server(("127.0.0.1", port)):  # it never answers
            until(lambda: consumer.poll(0.1) or "for schema 1" in consumer.health().why)
            end_s = time.monotonic() + 1.2
            while time.monotonic() < end_s:
                assert not consumer.poll(0.1)
        with registry_for(broker.address, port=port):
            assert [(one.value, one.attempt) for one in read(consumer, 1)] == [("tea", 1)]


def test_a_wrong_url_is_not_the_fault_of_a_record(url):
    data = AvroSerializer(url, "s", Order)(Order("tea"))
    with pytest.raises(SchemaRefused):  # a ValueError would dead-letter it
        AvroDeserializer(f"{url}/api", timeout=0)(data)


def test_older_data_references_and_json_are_read(url, rest):
    rest.register("item", {"type": "enum", "name": "a.Item", "symbols": ["tea"]})
    references = [{"name": "a.Item", "subject": "item", "version": 1}]
    old = rest.register("s", record(item="a.Item", gone="a.Item"), references=references)["id"]
    as_json = rest.register("j", {"type": "object"}, schemaType="JSON")["id"]
    decode = AvroDeserializer(url, Order)
    for data in (framed(old, b"\0\0"), framed(as_json, b'{"item":"tea"}'), b'{"item":"tea"}'):
        assert decode(data) == Order("tea")
    with pytest.raises(SchemaRefused, match="'item' of Order has changed"):
        AvroSerializer(url, "s", Order)


def test_hostile_records_fail_quickly(url, rest):
    deep = rest.register("deep", record("Link", next=["null", "Link"]))["id"]
    empty = rest.register("empty", {"type": "array", "items": "null"})["id"]
    text = rest.register("text", '"string"')["id"]
    for data in (
        framed(deep, b"\2" * 500_000 + b"\0"),
        framed(empty, b"\xfe" + b"\xff" * 7 + b"\0\0"),
        framed(text, b"\xfe\xff\xff\xff\x0f"),
        framed(text, b"\2ab"),
        framed(99, b""),
    ):
        with pytest.raises(ValueError, match="schema"):
            AvroDeserializer(url)(data)


def test_a_client_tries_each_instance(url):
    down = f"http://127.0.0.1:{free_port()}"
    data = AvroSerializer(f"{down},{url}", "s", Order)(Order("tea"))
    with pytest.raises(Unavailable):
        AvroDeserializer(down, timeout=0)(data)


def test_pubsub_reads_both_formats_and_waits_for_the_registry(broker, tmp_path):
    settings = {"ringlog_bootstrap_servers": broker.address, "pubsub_state_dir": str(tmp_path)}

    async def publish(url):
        async with get_async_pubsub(schema_registry_url=url, **settings) as pubsub:
            publisher = Publisher(pubsub, FLOW, Order)
            await publisher.start()
            await publisher.send(None, Order("buffered"))
            await publisher.stop()

    with get_pubsub(**settings) as plain:
        plain.create_producer(FLOW, Order).send(Order("json"))
        with (
            registry_for(broker.address) as url,
            get_pubsub(schema_registry_url=url, **settings) as pubsub,
        ):
            pubsub.create_producer(FLOW, Order).send(Order("avro"))
            asyncio.run(publish(url))
            with pytest.raises(SchemaError, match="incompatible"):
                pubsub.create_producer(FLOW, Node)
        raw = plain.create_consumer(FLOW, "raw", bytes, "earliest")
        assert [raw.receive(30_000).value()[0] for _ in range(3)] == [ord("{"), 0, 0]

        with get_pubsub(schema_registry_url=url, **settings) as pubsub:
            consumer = pubsub.create_consumer(FLOW, "both", Order, "earliest", max_attempts=1)
            assert consumer.receive(30_000).value() == Order("json")
            with pytest.raises(TimeoutError):
                consumer.receive(300)
            with registry_for(broker.address, port=int(url.rpartition(":")[2])):
                found = [consumer.receive(30_000) for _ in range(2)]
            assert [(one.value().item, one.attempt) for one in found] == [
                *(("avro", 1), ("buffered", 1))
            ]

        old = plain.create_consumer(FLOW, "old", Order, "earliest")
        old.receive(30_000)
        with pytest.raises(TimeoutError):
            old.receive(300)
        letters = plain.create_consumer(dead_letter_topic(FLOW, "old"), "x", bytes, "earliest")
        assert "schema_registry_url" in letters.receive(30_000).properties()["ringlog.dlq.reason"]


@pytest.fixture
def orders(broker, url):
    make_topic(broker.address, "orders", partitions=2)
    encode, key = AvroSerializer(url, "orders-value", Order), AvroSerializer(url, "orders-key", int)
    with BatchProducer(broker.address) as producer:
        producer.send("orders", encode(Order(MARKUP)), key=key(7), partition=0)
        producer.send("orders", framed(99, b"?"), key=bytes(8), partition=0)
        for number in range(150):
            producer.send("orders", encode(Order("Thé", number)), partition=1)


@pytest.mark.usefixtures("orders")
def test_consume_prints_json_and_the_rest_unchanged(broker, url, capfdbinary):
    words = ["consume", "orders", "--partition", "0", "--from-beginning", "--until-end"]
    assert main([*words, "--print-key", "--schema-registry", url, "-b", broker.address]) == 0
    out, err = capfdbinary.readouterr()
    first = f'7:{{"item":"{MARKUP}","count":1}}\n'.encode()
    assert out == first + bytes(8) + b":" + framed(99, b"?") + b"\n"
    assert b"offset 1 is written unchanged" in err


@pytest.mark.usefixtures("orders")
def test_the_console_shows_schemas_and_searches_decoded_records(broker, url):
    def search(**query):
        lines = browser.get("/topics/orders/search/events", params=query).text.split("\n\n")
        events = [json.loads(line.removeprefix("data: ")) for line in lines if line]
        return "".join(one["html"] for one in events), events[-1]

    with console_for(broker.address, registry=url) as address, Browser(address) as browser:
        page = browser.open("/topics/orders", partitions=0)
        assert MARKUP in page.text
        assert MARKUP not in page.html
        assert "Schema 99 not found" in page.text
        assert '"Order"' in browser.open("/schemas").follow("orders-value").text

        html, last = search(text="THÉ")
        assert (html.count("<details"), last["done"] < 1) == (100, True)
        html, last = search(text="THÉ", cursor=last["cursor"])
        assert (html.count("<details"), last["done"], last["cursor"]) == (50, 1, "")
