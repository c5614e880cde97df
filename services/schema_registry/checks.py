"""The checker process: see `checkers`. Nothing here fetches what a schema refers to."""

import hashlib
import json
import os
import re
import resource
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any

import jsonschema
import msgspec

from ringlog.services.schema_registry import avro_rules, json_rules, protobuf, protobuf_rules
from ringlog.services.schema_registry.checkers import (
    MAX_BYTES,
    MAX_CPU_S,
    MAX_MEMORY_BYTES,
    Job,
    Result,
    Source,
)
from ringlog.services.schema_registry.state import Reference

MAX_DEPTH = 64


def run(job: Job) -> Result:
    """Do a job in this process."""
    source = job.source
    try:
        match job.action:
            case "parse":
                return _parse(source)
            case "as_text":
                return Result(text=protobuf.as_text(source.text, source.imports))
            case "serialize":
                return Result(text=protobuf.serialized(source.text, source.imports))
            case "compare":
                assert job.writer is not None
                return Result(problems=tuple(map(_sendable, _compare(source, job.writer)[:10])))
    except MemoryError:
        return Result(f"checking it takes more than {MAX_MEMORY_BYTES >> 20} MiB; simplify it")
    except Exception as error:  # noqa: BLE001 the libraries raise many types for an invalid schema
        return Result(_sendable(error))


def _sendable(why: object) -> str:
    text = str(getattr(why, "message", None) or why) or type(why).__name__
    return text[:2000].encode(errors="backslashreplace").decode()


def _parse(source: Source) -> Result:
    text = source.text
    if len(text.encode()) > MAX_BYTES:
        raise ValueError(f"it has more than {MAX_BYTES} bytes; split it with references")
    brackets = re.findall(r"[][{}]", re.sub(r'"(?:[^"\\]|\\.)*+"?', "", text))
    if max(accumulate(1 if one in "[{" else -1 for one in brackets), default=0) > MAX_DEPTH:
        raise ValueError(f"it is nested more than {MAX_DEPTH} levels deep")
    if source.type == "PROTOBUF":
        return _parse_protobuf(source)
    document = normal = json.loads(text)
    if source.type == "AVRO":
        normal = avro_rules.normal_form(_avro_texts(source))
        document = normal if normal in avro_rules.PRIMITIVES else document
    elif not isinstance(document, dict | bool):
        raise TypeError("a JSON Schema must be an object")
    flaws = []
    try:
        if source.type == "AVRO":
            avro_rules.check_strictly(_avro_texts(source))
        else:
            _check_json_schema(document, source.references)
    except Exception as error:  # noqa: BLE001 as in `run`
        flaws.append(_sendable(error))
    text = json.dumps(document, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
    return _parsed(source, text, _sorted_json(normal), _sorted_json(document), flaws)


def _parse_protobuf(source: Source) -> Result:
    try:
        return _parsed(source, source.text, *protobuf.identities(source.text, source.imports), [])
    except ValueError as error:
        # The parsers of other registries accept files that protoc does not, such as a proto3 enum
        # that does not start at zero.
        if not re.search(r"\b(message|enum)\s+\w+\s*{", source.text):
            raise
        identity = source.text.encode()
        return _parsed(source, source.text, identity, identity, [_sendable(error)])


def _sorted_json(document: object) -> bytes:
    return json.dumps(document, sort_keys=True, ensure_ascii=False).encode()


def _parsed(source: Source, text: str, normal: bytes, spelled: bytes, flaws: list[str]) -> Result:
    def digest(identity: bytes, references: Sequence[Reference]) -> bytes:
        return hashlib.sha256(msgspec.json.encode([source.type, identity, references])).digest()

    return Result(
        text=text,
        problems=tuple(flaws),
        digest=digest(normal, sorted(source.references, key=lambda one: one.name)),
        spelling_digest=digest(spelled, source.references),
    )


def _avro_texts(source: Source) -> list[str]:
    return [*(text for _, text in source.imports), source.text]


def _check_json_schema(document: Any, references: Sequence[Reference]) -> None:
    jsonschema.validators.validator_for(document, jsonschema.Draft7Validator).check_schema(document)
    known = {one.name for one in references} | set(_texts(document, "$id"))
    for target in _texts(document, "$ref"):
        is_known = target in known or target.partition("#")[0] in known
        if "://" in target and not is_known:  # some clients would fetch it
            raise ValueError(f"$ref {target!r} is a URL; register it and list it in references")


def _texts(document: object, key: str) -> Iterator[str]:
    if isinstance(document, dict) and isinstance(document.get(key), str):
        yield document[key]
    if isinstance(document, dict | list):
        for inner in document.values() if isinstance(document, dict) else document:
            yield from _texts(inner, key)


def _compare(reader: Source, writer: Source) -> list[str]:
    pair = (reader, writer)
    if reader.type != writer.type:
        return [f"a {reader.type} schema cannot read {writer.type}"]
    if reader.type == "AVRO":
        return avro_rules.problems(*map(_avro_texts, pair))
    if reader.type == "JSON":
        return json_rules.problems(
            *(json_rules.parsed(one.text, dict(one.imports)) for one in pair)
        )
    return protobuf_rules.problems(*(protobuf.compiled(one.text, one.imports) for one in pair))


def serve() -> None:
    """Answer one line of JSON with another. The kernel ends a job that exceeds its CPU time."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(ValueError):  # the inherited limit is lower already
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    with os.fdopen(os.dup(1), "wb") as answers:
        os.dup2(2, 1)  # what a library prints must not pass for an answer
        for line in sys.stdin.buffer:
            signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S)
            answers.write(msgspec.json.encode(run(msgspec.json.decode(line, type=Job))) + b"\n")
            answers.flush()


if __name__ == "__main__":
    serve()
