"""The REST API: versions, ids, compatibility, references, deletion, import, limits and logins."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import Admin, BatchProducer, Credentials, InvalidArgument
from ringlog.schemas import SchemaRefused, SchemaRegistry
from tests.fixtures.mirror import Pair
from tests.fixtures.processes import CliBroker, running
from tests.fixtures.schema_registry import TOPIC, Rest, record, registry_for
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

ORDER = record(item="string")


def test_a_schema_keeps_its_id_whatever_its_spelling_or_subject(rest):
    assert rest.register("a-value", ORDER)["id"] == 1
    assert rest.register("a-value", json.dumps(ORDER, indent=4, sort_keys=True))["version"] == 1
    assert rest.register("with%2Fslash", ORDER)["id"] == 1
    assert rest.register("a-value", record(item="string", count=("long", 1)))["id"] == 2
    assert rest.get("/subjects").json() == ["a-value", "with/slash"]
    assert rest.get("/subjects/a-value/versions").json() == [1, 2]
    assert rest.get("/subjects/a-value/versions/1/schema").json() == ORDER
    assert rest.get("/schemas/ids/1/subjects").json() == ["a-value", "with/slash"]
    assert [one["id"] for one in rest.get("/schemas?latestOnly=true").json()] == [2, 1]
    for path, code in {
        "/subjects/b/versions": 40401,
        "/subjects/a-value/versions/3": 40402,
        "/subjects/a-value/versions/0": 42202,
        "/schemas/ids/3": 40403,
        "/config/a-value": 40408,
        "/subjects/%0A/versions": 42208,
        "/exporters": 404,
    }.items():
        assert rest.code("GET", path) == code, path


def test_an_incompatible_change_names_the_field_at_each_level(rest):
    nested = record(buyer=["null", record("Buyer", age="int")])
    cases = [
        ("BACKWARD", ORDER, record(item="string", count="long"), "'count' of Order has no default"),
        ("BACKWARD", ORDER, record(item="long"), "'item' of Order has changed"),
        ("BACKWARD", nested, record(buyer=["null", record("Buyer", age="string")]), "'age'"),
        ("FORWARD", ORDER, record(other=("long", 0)), "old schema cannot read new data"),
        ("FULL", record(count="int"), record(count="long"), "'count'"),
    ]
    for number, (level, old, new, text) in enumerate(cases):
        rest.put(f"/config/s{number}", json={"compatibility": level})
        rest.register(f"s{number}", old)
        refused = rest.register(f"s{number}", new)
        assert (refused["error_code"], text in refused["message"]) == (409, True), refused

    for subject, level in (("last", "BACKWARD"), ("all", "BACKWARD_TRANSITIVE")):
        rest.put(f"/config/{subject}", json={"compatibility": level})
        for schema in (ORDER, record(item="string", count=("long", 0))):
            rest.register(subject, schema)
        answer = rest.register(subject, record(item="string", count="long"))
        assert ("id" in answer) == (subject == "last")
    assert rest.code("PUT", "/config", compatibility="SIDEWAYS") == 42203


def test_an_incompatible_change_needs_the_level_none(rest):
    rest.register("j", {"type": "string"}, schemaType="JSON")
    assert "cannot be read" in rest.register("j", {"type": "integer"}, schemaType="JSON")["message"]
    rest.put("/config/j", json={"compatibility": "NONE"})
    assert rest.register("j", {"type": "integer"}, schemaType="JSON")["version"] == 2


def test_deletion_is_soft_first_and_spares_what_is_referred_to(rest):
    rest.register("buyer", record("Buyer", name="string"))
    references = [{"name": "Buyer", "subject": "buyer", "version": 1}]
    assert rest.register("order", record(buyer="Buyer"))["error_code"] == 42201
    assert rest.register("order", record(buyer="Buyer"), references=references)["id"] == 2
    assert rest.get("/subjects/buyer/versions/1/referencedby").json() == [2]
    assert rest.code("DELETE", "/subjects/buyer") == 42206
    assert rest.code("DELETE", "/subjects/order?permanent=true") == 40405
    assert rest.delete("/subjects/order/versions/latest").json() == 1
    assert rest.code("DELETE", "/subjects/order/versions/1") == 40406
    assert rest.delete("/subjects/buyer").json() == [1]
    assert rest.get("/subjects").json() == []
    assert rest.get("/schemas/ids/2").json()["references"] == references
    assert rest.code("DELETE", "/subjects/buyer?permanent=true") == 42206
    assert rest.delete("/subjects/order?permanent=true").json() == [1]
    assert rest.code("GET", "/schemas/ids/2") == 40403
    assert rest.register("order", ORDER) == {"id": 3, "version": 1}


def test_import_keeps_ids_and_never_overwrites_one(rest):
    assert rest.register("a", ORDER, id=70)["error_code"] == 42205
    rest.put("/mode", json={"mode": "IMPORT"})
    for _ in range(2):
        assert rest.register("a", ORDER, id=70, version=4)["version"] == 4
    assert rest.register("b", record(other="long"), id=70)["error_code"] == 42205
    assert rest.register("a", record(other="long"), id=71, version=4)["error_code"] == 42205
    rest.put("/mode", json={"mode": "READWRITE"})
    assert rest.register("b", record(other="long"))["id"] == 71
    assert rest.code("PUT", "/mode", mode="IMPORT") == 42205
    rest.put("/mode/b", json={"mode": "READONLY"})
    assert rest.code("DELETE", "/subjects/b") == 42205


def test_bad_schemas_and_requests_are_refused(rest):
    for schema, kind, text in [
        ("{", "AVRO", "Expecting"),
        (record(count=("long", "x")), "AVRO", "Default value"),
        ("[" * 100_000, "AVRO", "nested more than"),
        ({"type": "string", "doc": "x" * 300_000}, "AVRO", "bytes"),
        ({"type": "nothing"}, "JSON", "nothing"),
        ({"$ref": "https://schemas.invalid/a.json"}, "JSON", "is a URL"),
        ("message {", "PROTOBUF", "Expected message name"),
        ('syntax = "proto3"; import "../imports";', "PROTOBUF", "not allowed"),
        (ORDER, "XML", "malformed"),
    ]:
        refused = rest.register("a", schema, schemaType=kind)
        assert (refused["error_code"], text in refused["message"]) == (42201, True), refused
    assert rest.register("a", ORDER, ruleSet={"domainRules": [{}]})["error_code"] == 42201
    assert rest.register("a", "x" * 1_000_000)["error_code"] == 413
    assert rest.post("/subjects/a/versions", data={"schema": "x"}).status_code == 415
    assert rest.get("/subjects", headers={"Host": "rebound.invalid"}).status_code == 400
    assert rest.get("/subjects").json() == []


def test_two_instances_never_give_one_id_to_two_schemas(broker, url):
    with registry_for(broker.address) as other, ThreadPoolExecutor(6) as pool:

        def register(number):
            client = SchemaRegistry((url, other)[number % 2])
            return client.register(f"s{number}", record(f"R{number // 2}"))

        ids = list(pool.map(register, range(60)))
    assert ids[::2] == ids[1::2]
    assert sorted(ids[::2]) == list(range(1, 31))


def test_ids_are_not_reused_after_records_are_lost(broker, rest):
    for name in "AB":
        rest.register(name, record(name))
    with Admin(broker.address) as admin, BatchProducer(broker.address) as producer:
        admin.delete_records(TOPIC, 0, 2)
        producer.send(TOPIC, "not an entry")
    with registry_for(broker.address) as url, Rest(url) as again:
        assert again.register("C", record("C"))["id"] == 3


def test_compaction_and_more_partitions_lose_no_schema(broker, rest):
    with Admin(broker.address) as admin, BatchProducer(broker.address) as producer:
        admin.add_partitions(TOPIC, 4)
        admin.alter_topic(TOPIC, {"cleanup.policy": "compact"})
        producer.send(TOPIC, "not an entry", key="other", partition=1)
    with registry_for(broker.address) as url, Rest(url) as second:
        for number in range(1, 9):
            assert second.register(f"s{number}", record(f"R{number}"))["id"] == number
    assert len(rest.get("/subjects").json()) == 8


def test_a_topic_that_would_lose_schemas_is_refused(broker):
    with Admin(broker.address) as admin:
        admin.create_topic(TOPIC)
    with pytest.raises(InvalidArgument, match=r"retention\.ms=-1"), registry_for(broker.address):
        pass


def test_a_standby_reads_and_after_a_failover_skips_the_ids_that_it_missed(tmp_path):
    with Pair(tmp_path) as pair:
        with registry_for(pair.first.address) as url, Rest(url) as primary:
            primary.register("a", ORDER)
            pair.copy(TOPIC)
            assert primary.register("b", record("Lost"))["id"] == 2
        with registry_for(pair.second.address) as url, Rest(url) as standby:
            assert standby.get("/subjects").json() == ["a"]
            assert standby.register("c", record("New"))["error_code"] == 42205
            pair.lose_first()
            assert standby.register("c", record("New"))["id"] == 1002


def test_a_standby_waits_for_a_schema_that_is_being_copied(tmp_path, monkeypatch):
    monkeypatch.setattr("ringlog.services.schema_registry.store.MIRROR_WAIT_S", 30)
    with Pair(tmp_path) as pair, registry_for(pair.first.address) as url, Rest(url) as primary:
        primary.register("a", ORDER)
        pair.copy(TOPIC)
        primary.register("b", record("Late"))
        with registry_for(pair.second.address) as other, ThreadPoolExecutor(1) as pool:
            asked = pool.submit(SchemaRegistry(other, timeout=60).call, "GET", "schemas", "ids", 2)
            pair.copy(TOPIC)
            assert "Late" in asked.result()["schema"]


def test_a_subject_follows_the_rights_of_its_topic(tmp_path, monkeypatch):
    monkeypatch.setattr("ringlog.services.schema_registry.logins.CACHE_S", 0.2)
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        own = broker.add_user("registry", "create,read,write", topic=TOPIC)
        shop = broker.add_user("shop", "write", topic="orders")
        reader = Credentials.load(broker.add_user("reader", "read", topic="orders"))
        with (
            registry_for(broker.address, credentials=own) as url,
            Rest(url, auth=("reader", reader.secret_key)) as rest,
        ):
            assert SchemaRegistry(url, credentials=shop).register("orders-value", ORDER) == 1
            SchemaRegistry(url, credentials=broker.admin_key).register("pay-value", record("Pay"))
            for key in ("", Credentials.generate("shop", reader.broker_keys)):
                with pytest.raises(SchemaRefused) as refused:
                    SchemaRegistry(url, credentials=key).call("GET", "schemas", "ids", 1)
                assert refused.value.error_code == 401
            assert rest.get("/subjects").json() == ["orders-value"]
            assert rest.register("orders-value", ORDER)["id"] == 1  # it changes nothing
            assert rest.register("orders-key", '"long"')["error_code"] == 40301
            for call in ("GET /schemas/ids/2", "DELETE /subjects/orders-value", "PUT /config"):
                assert rest.code(*call.split()) == 40301
            admin.remove_user("reader")
            until(lambda: rest.get("/schemas/ids/1").status_code == 401)


def test_it_does_not_listen_openly_without_keys(broker):
    with (
        pytest.raises(InvalidArgument, match="could change schemas"),
        registry_for(broker.address, requires_login=True),
    ):
        pass


@pytest.mark.cluster
def test_ids_survive_killing_the_registry_and_the_broker(tmp_path):
    with CliBroker(tmp_path) as broker:
        for round_number in range(2):
            arguments = ("schema-registry", "--listen", "127.0.0.1:0", "-b", broker.address)
            with running(*arguments) as process:
                url = process.stdout.readline().decode().split()[-1]
                with Rest(url) as rest:
                    assert rest.register("a", ORDER)["id"] == 1
                    assert (
                        rest.register("b", record(n=("long", round_number)))["id"]
                        == 2 + round_number
                    )
                    broker.kill()
                    assert json.loads(rest.get("/schemas/ids/1").json()["schema"]) == ORDER
            broker.start()
