"""confluent-kafka's unchanged serializers, with the registry and the Kafka listener."""

import base64
import json
from dataclasses import dataclass

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient, avro, json_schema, protobuf
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from ringlog.pubsub import get_pubsub
from ringlog.schemas import avro_schema
from tests.fixtures.clients import make_topic
from tests.fixtures.waiting import until

BUYER = 'syntax = "proto3"; message Buyer { string full_name = 1; }'
PURCHASE = 'syntax = "proto3"; import "buyer.proto"; message Purchase { Buyer buyer = 1; }'


@dataclass
class Order:
    item: str
    note: str | None = None


@pytest.fixture
def client(url):
    with SchemaRegistryClient({"url": url}) as found:
        yield found


def context(topic):
    return SerializationContext(topic, MessageField.VALUE)


def send(broker, topic, data):
    producer = Producer({"bootstrap.servers": str(broker.server.kafka_endpoint)})
    producer.produce(topic, data, partition=0)
    assert producer.flush(30) == 0


def first_value(broker, topic, partitions=1):
    consumer = Consumer({"bootstrap.servers": str(broker.server.kafka_endpoint), "group.id": "g"})
    try:
        consumer.assign([TopicPartition(topic, number, 0) for number in range(partitions)])
        return until(lambda: consumer.poll(0.1)).value()
    finally:
        consumer.close()


def purchase_class():
    pool, field = descriptor_pool.DescriptorPool(), descriptor_pb2.FieldDescriptorProto
    buyer = descriptor_pb2.FileDescriptorProto(name="buyer.proto", syntax="proto3")
    fields = buyer.message_type.add(name="Buyer").field
    fields.add(name="full_name", number=1, type=field.TYPE_STRING, label=field.LABEL_OPTIONAL)
    purchase = descriptor_pb2.FileDescriptorProto(
        name="purchase.proto", syntax="proto3", dependency=["buyer.proto"]
    )
    purchase.message_type.add(name="Purchase").field.add(
        name="buyer",
        number=1,
        type=field.TYPE_MESSAGE,
        label=field.LABEL_OPTIONAL,
        type_name=".Buyer",
    )
    for one in (buyer, purchase):
        pool.AddSerializedFile(one.SerializeToString())
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Purchase"))


def test_all_three_formats_do_a_round_trip(broker, client):
    purchase, order = purchase_class(), {"item": "tea", "note": None}
    schema = json.dumps({"title": "Order", "type": "object", "required": ["item"]})
    for topic, value, serializer, deserializer in [
        (
            *("avro", order),
            avro.AvroSerializer(client, json.dumps(avro_schema(Order))),
            avro.AvroDeserializer(client),
        ),
        (
            *("json", order),
            json_schema.JSONSerializer(schema, client),
            json_schema.JSONDeserializer(None, schema_registry_client=client),
        ),
        (
            *("protobuf", purchase(buyer={"full_name": "x"})),
            protobuf.ProtobufSerializer(purchase, client),
            protobuf.ProtobufDeserializer(purchase, schema_registry_client=client),
        ),
    ]:
        send(broker, make_topic(broker.address, topic), serializer(value, context(topic)))
        client.clear_caches()
        assert deserializer(first_value(broker, topic), context(topic)) == value
    assert client.get_subjects() == ["avro-value", "buyer.proto", "json-value", "protobuf-value"]


def test_protobuf_text_and_its_descriptor_are_one_schema(client, rest):
    rest.register("buyer.proto", BUYER, schemaType="PROTOBUF")
    references = [{"name": "buyer.proto", "subject": "buyer.proto", "version": 1}]
    found = rest.register("p-value", PURCHASE, schemaType="PROTOBUF", references=references)
    purchase = purchase_class()
    value = purchase(buyer={"full_name": "x"})
    data = protobuf.ProtobufSerializer(purchase, client)(value, context("p"))
    assert int.from_bytes(data[1:5]) == found["id"]
    client.clear_caches()
    read = protobuf.ProtobufDeserializer(purchase, schema_registry_client=client)
    assert read(data, context("p")) == value
    shown = rest.get("/schemas/ids/2", params={"format": "serialized"}).json()["schema"]
    assert b"Purchase" in base64.b64decode(shown)


@pytest.mark.parametrize("backend", ["ringlog", "kafka"])
def test_pubsub_and_confluent_read_each_other(broker, client, url, tmp_path, backend):
    with get_pubsub(
        pubsub_backend=backend,
        ringlog_bootstrap_servers=broker.address,
        kafka_bootstrap_servers=str(broker.server.kafka_endpoint),
        pubsub_state_dir=str(tmp_path),
        schema_registry_url=url,
    ) as pubsub:
        name = "flow:tg:orders"
        topic = make_topic(broker.address, pubsub.map_topic(name))
        pubsub.create_producer(name, Order).send(Order("ours"))
        theirs = avro.AvroDeserializer(client)(first_value(broker, topic), context(topic))
        assert theirs == {"item": "ours", "note": None}

        serializer = avro.AvroSerializer(client, None, conf=_LATEST)
        send(broker, topic, serializer({"item": "theirs", "note": "n"}, context(topic)))
        consumer = pubsub.create_consumer(name, "s", Order, "earliest")
        values = [consumer.receive(30_000).value() for _ in range(2)]
        assert values == [Order("ours"), Order("theirs", "n")]


_LATEST = {"auto.register.schemas": False, "use.latest.version": True}
