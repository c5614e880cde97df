"""Compatibility, spellings, imports and limits for all three types of schema."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from ringlog.client import BatchProducer
from ringlog.schemas import AvroDeserializer
from ringlog.services.schema_registry import checks
from ringlog.services.schema_registry.checkers import Job, Source
from tests.fixtures.schema_registry import Rest, record, registry_for
from tests.fixtures.secured import SecuredBroker
from tests.fixtures.waiting import until

TOPIC = "_ringlog_schemas"
TEXT, COUNT = {"type": "string"}, {"type": "integer"}


def closed(required=(), **properties):
    return {"properties": properties, "required": list(required), "additionalProperties": False}


def proto(body, head='syntax = "proto3";'):
    return f"{head} message Ticket {{ {body} }}"


def problems(kind, reader, writer):
    result = checks.run(Job("compare", Source(kind, reader, (), ()), Source(kind, writer, (), ())))
    assert not result.error
    return result.problems


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        (COUNT, {"type": "number"}),
        (TEXT, {"type": ["string", "null"]}),
        ({"oneOf": [TEXT, COUNT]}, {"anyOf": [COUNT, TEXT]}),
        (TEXT | {"enum": ["a"]}, TEXT | {"enum": ["a", "b"]}),
        (TEXT | {"const": "a"}, TEXT),
        (TEXT | {"pattern": "^a"}, TEXT),
        ({"maxLength": 3}, {"maxLength": 4}),
        ({"exclusiveMinimum": 1}, {"exclusiveMinimum": 0}),
        ({"multipleOf": 0.3}, {"multipleOf": 0.1}),
        ({"not": {"type": "number"}}, {"not": COUNT}),
        ({"items": TEXT, "uniqueItems": True}, {"items": TEXT}),
        ({"items": [TEXT, COUNT]}, {"items": [TEXT]}),
        ({"dependencies": {"a": ["b", "c"]}}, {"dependencies": {"a": ["b"]}}),
        ({"properties": {"a": TEXT}}, {"type": "object"}),
        (closed(a=TEXT), closed(a=TEXT, b=TEXT)),
        (closed(["a"], a=TEXT), closed(a=TEXT)),
        (closed(next={"$ref": "#"}, n=COUNT), closed(next={"$ref": "#"}, n={"type": "number"})),
    ],
)
def test_json_schema_reads_only_what_is_narrower(narrow, wide):
    assert not problems("JSON", json.dumps(wide), json.dumps(narrow))
    assert problems("JSON", json.dumps(narrow), json.dumps(wide))


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("int32 a = 1; string b = 2;", "int64 renamed = 1; bytes c = 3;", ""),
        ("map<string, int32> a = 1;", "map<string, int64> b = 1;", ""),
        ("string a = 1;", "oneof o { string a = 1; string b = 2; }", ""),
        ("int32 a = 1;", "sint32 a = 1;", "int32 cannot be read as sint32"),
        ("map<string, int32> a = 1;", "map<string, bytes> a = 1;", "cannot be read as bytes"),
        ("optional int32 a = 1;", "repeated int32 a = 1;", "a number cannot change"),
        ("message Inner {}", "", "Inner is missing"),
        ("bool a = 1; bool b = 2;", "oneof o { bool a = 1; bool b = 2; }", "joins fields"),
        ("oneof o { bool a = 1; bool b = 2; }", "oneof o { bool a = 1; }", "lacks field 2"),
    ],
)
def test_protobuf_rules(old, new, problem):
    found = problems("PROTOBUF", proto(new), proto(old))
    assert problem in found[0] if problem else not found


def test_transitive_level_finds_a_reused_field_number(rest):
    def register(body):
        return rest.register("t", proto(body), schemaType="PROTOBUF")

    rest.put("/config", json={"compatibility": "FULL_TRANSITIVE"})
    assert [register(body)["id"] for body in ("string a = 1;", "")] == [1, 2]
    assert "version 1, level FULL_TRANSITIVE" in register("bool b = 1;")["message"]
    rest.put("/config", json={"compatibility": "FULL"})
    assert register("bool b = 1;")["id"] == 3


PROTO3 = """syntax = "proto3"; package desk;
import "google/type/date.proto"; import "confluent/meta.proto";
import "confluent/type/decimal.proto";
option java_package = "a.b";
message Ticket {
  message First {} map<string, First> links = 1; message Last {}
  optional string title = 2 [json_name = "T", (confluent.field_meta) = { doc: "é\\"" tags: "PII" }];
  oneof due { google.type.Date day = 3; confluent.type.Decimal hours = 4; }
  enum State { NEW = 0; OLD = 1 [deprecated = true]; reserved 5; }
  reserved 9 to 11, 100 to max; reserved "gone";
}
service Desk { rpc Open(stream Ticket) returns (Ticket); }"""
PROTO2 = r"""syntax = "proto2";
message Ticket {
  required string title = 1 [default = "a\"b"]; optional bytes raw = 2 [default = "\377"];
  repeated group Note = 3 { optional float size = 4 [default = inf]; } extensions 50 to 60;
}
extend Ticket { optional int32 extra = 50; }"""


@pytest.mark.parametrize("text", [PROTO3, PROTO2], ids=["proto3", "proto2"])
def test_descriptor_is_served_as_text_that_compiles_to_it(rest, text):
    def serialized(text):
        result = checks.run(Job("serialize", Source("PROTOBUF", text, (), ())))
        assert not result.error
        return result.text

    assert rest.register("t", serialized(text), schemaType="PROTOBUF")["id"] == 1
    served = rest.get("/schemas/ids/1").json()["schema"]
    assert "message Ticket {" in served
    assert serialized(served) == serialized(text)
    assert rest.register("other", text, schemaType="PROTOBUF")["id"] == 1


def test_schema_that_an_earlier_release_stored_is_found_in_any_spelling(broker, rest):
    stored = record("shop.Order", count={"type": "long"})
    schema = {"type": "AVRO", "text": json.dumps(stored), "references": [], "digest": "b2xk"}
    change = {"type": "register", "subject": "t", "version": 1, "id": 7, "schema": schema}
    with BatchProducer(broker.address, value_serializer="json") as producer:
        producer.send(TOPIC, {"format": 1, "read_to": 0, "epoch": 1, "change": change})
    assert rest.register("t", record(count="long") | {"namespace": "shop"})["id"] == 7
    assert rest.register("t", record("shop.Order", count=("long", 1)))["id"] == 8
    assert rest.register("t", record("shop.Cart", count="long") | {"aliases": ["Order"]})["id"] == 9


def test_only_an_import_accepts_a_wrong_default(rest, url):
    flawed = record(note=("string", None))
    assert rest.register("t", flawed)["error_code"] == 42201
    rest.put("/mode", json={"mode": "IMPORT"})
    assert rest.register("t", flawed, id=5)["id"] == 5
    rest.put("/mode", json={"mode": "READWRITE"})
    assert rest.register("t", flawed)["id"] == 5
    assert AvroDeserializer(url)(b"\0\0\0\0\x05\x02a") == {"note": "a"}


def test_records_that_each_use_the_last_twice_are_compared(rest):
    def nested(leaf):
        levels = {f"f{n}": record(f"R{n}", a=f"R{n - 1}", b=f"R{n - 1}") for n in range(1, 30)}
        return record(first=record("R0", leaf=leaf), **levels)

    rest.register("t", nested("int"))
    assert "field 'leaf' of R0 has changed" in rest.register("t", nested("string"))["message"]


def test_endless_check_is_refused_and_holds_up_nothing(rest):
    rest.register("t", {"patternProperties": {"(a+)+b": TEXT}}, schemaType="JSON")
    with ThreadPoolExecutor() as threads:
        slow = threads.submit(rest.register, "t", closed(**{"a" * 60: TEXT}), schemaType="JSON")
        for number in range(10):
            assert rest.register(f"s{number}", record(f"Quick{number}"))["id"]
        assert not slow.done()
        assert "more than 5 s of CPU" in slow.result()["message"]


def test_user_with_only_a_password_logs_in(tmp_path, monkeypatch):
    monkeypatch.setattr("ringlog.services.schema_registry.logins.CACHE_S", 0.2)
    with SecuredBroker(tmp_path) as broker, broker.admin() as admin:
        own = broker.add_user("registry", "create,read,write", topic=TOPIC)
        admin.add_user("shop")
        admin.set_password("shop", "with:a colon")
        admin.allow("shop", "write", topic="orders")
        with (
            registry_for(broker.address, credentials=own) as url,
            Rest(url, auth=("shop", "with:a colon")) as rest,
        ):
            assert rest.register("orders-value", record())["id"] == 1
            assert rest.register("pay-value", record())["error_code"] == 40301
            for login in (("shop", "wrong"), ("admin", "with:a colon"), ("registry", "x")):
                assert rest.get("/subjects", auth=login).status_code == 401
            admin.set_password("shop", like_a_key := "5e" * 32)
            until(lambda: rest.get("/subjects").status_code == 401)
            assert rest.get("/subjects", auth=("shop", like_a_key)).status_code == 200
