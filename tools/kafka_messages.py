"""Generate the modules of `broker/kafka/messages/` from Kafka's published message schemas.

The schemas are JSON files in the kafka-clients artifact, which Maven downloads. Only the names,
types, versions and defaults of the offered versions are kept. `broker.kafka.schema` explains the
output. To offer another API or version, change `TIERS` and run `tools/generate_kafka_messages`.
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ringlog.broker.kafka.codec import in_range

KAFKA_VERSIONS = ("4.3.1", "3.9.1")
"""Kafka 4 removed old versions and their fields. An API that offers one uses Kafka 3's schema."""

TIERS: dict[str, dict[str, tuple[int, int]]] = {
    "core": {
        # Versions 0 to 2 are offered but refused: without them, librdkafka does not compress.
        "Produce": (0, 9),
        "Fetch": (4, 13),  # earlier versions return the old message formats
        "ListOffsets": (0, 8),
        "Metadata": (0, 12),
        "ApiVersions": (0, 4),
        "InitProducerId": (0, 4),
        "OffsetForLeaderEpoch": (0, 4),
        "SaslHandshake": (0, 1),  # version 0 is refused, but librdkafka looks for it
        "SaslAuthenticate": (0, 2),
    },
    "groups": {
        "FindCoordinator": (0, 4),
        # Version 0 of these two means a separate set of offsets, which Kafka kept in ZooKeeper.
        "OffsetCommit": (1, 9),
        "OffsetFetch": (1, 9),
        "JoinGroup": (0, 9),
        "Heartbeat": (0, 4),
        "LeaveGroup": (0, 5),
        "SyncGroup": (0, 5),
        "ConsumerGroupHeartbeat": (0, 1),
        "ConsumerGroupDescribe": (0, 1),
        "DescribeGroups": (0, 6),
        "ListGroups": (0, 5),
        "DeleteGroups": (0, 2),
        "OffsetDelete": (0, 0),
        "ConsumerProtocolSubscription": (0, 3),
        "ConsumerProtocolAssignment": (0, 3),
    },
    "share": {
        "ShareGroupHeartbeat": (1, 1),
        "ShareGroupDescribe": (1, 1),
        "ShareFetch": (1, 2),
        "ShareAcknowledge": (1, 2),
        "DescribeShareGroupOffsets": (0, 1),
        "AlterShareGroupOffsets": (0, 0),
        "DeleteShareGroupOffsets": (0, 0),
    },
    "transactions": {
        # Later versions belong to KIP-890, in which every transaction has a new epoch.
        "AddPartitionsToTxn": (0, 3),
        "AddOffsetsToTxn": (0, 3),
        "EndTxn": (0, 3),
        "TxnOffsetCommit": (0, 3),
        "DescribeTransactions": (0, 0),
        "ListTransactions": (0, 1),
    },
    "admin": {
        "CreateTopics": (0, 7),
        "DeleteTopics": (0, 6),
        "DeleteRecords": (0, 2),
        "DescribeConfigs": (0, 4),
        "AlterConfigs": (0, 2),
        "CreatePartitions": (0, 3),
        "IncrementalAlterConfigs": (0, 1),
        "DescribeCluster": (0, 1),
        "ListConfigResources": (0, 1),
    },
    "access": {
        "DescribeAcls": (0, 3),
        "CreateAcls": (0, 3),
        "DeleteAcls": (0, 3),
        "DescribeClientQuotas": (0, 1),
        "AlterClientQuotas": (0, 1),
        "DescribeUserScramCredentials": (0, 0),
        "AlterUserScramCredentials": (0, 0),
    },
    "replicas": {
        "AlterReplicaLogDirs": (0, 2),
        "DescribeLogDirs": (0, 4),
        "ElectLeaders": (0, 2),
        "AlterPartitionReassignments": (0, 1),
        "ListPartitionReassignments": (0, 0),
        "DescribeProducers": (0, 0),
        "DescribeTopicPartitions": (0, 0),
    },
}
"""The inclusive range of offered versions of each API, by generated module."""

_TYPES = {
    **{f"int{bits}": (f"Int{bits}", "0") for bits in (8, 16, 32, 64)},
    "bool": ("Bool", "False"),
    "float64": ("Float64", "0.0"),
    "uuid": ("Uuid", "NO_UUID"),
    "string": ("str", '""'),
    "bytes": ("bytes", 'b""'),
    "records": ("Records", 'b""'),
}
"""The annotation and the default of each primitive type."""

_IMPORTS = "NO_UUID Api Bool Float64 Int8 Int16 Int32 Int64 Message Records Row Uuid"

Json = dict[str, Any]


class _Message:
    """One schema, reduced to the offered versions and to the fields without a tag."""

    def __init__(self, schema: Json, first: int, last: int) -> None:
        self.schema = schema
        self.name: str = schema["name"]
        self.versions = range(first, last + 1)
        self._common = {row["name"]: row["fields"] for row in schema.get("commonStructs", [])}
        self.structs = dict(self._walk(self.name, schema["fields"]))
        """The fields of each structure. A structure comes after those that it contains."""

    def _walk(self, name: str, fields: list[Json]) -> Iterator[tuple[str, list[Json]]]:
        kept = [row for row in fields if "tag" not in row and self.among(row["versions"])]
        for field in kept:
            assert "flexibleVersions" not in field, f"{name} overrides a field's encoding"
            inner = field["type"].removeprefix("[]")
            if inner not in _TYPES:
                yield from self._walk(inner, field.get("fields") or self._common[inner])
        yield name, kept

    def among(self, versions: str) -> list[int]:
        """Return the offered versions that are in the range `versions`."""
        return [one for one in self.versions if versions != "none" and in_range(one, versions)]


def _field(message: _Message, field: Json, names: dict[str, str]) -> str:
    inner = field["type"].removeprefix("[]")
    kind, default = _TYPES.get(inner) or (names[inner], f"{names[inner]}()")
    if inner != field["type"]:
        kind, default = f"Sequence[{kind}]", "()"
    present = message.among(field["versions"])
    nullable = [
        one for one in message.among(field.get("nullableVersions", "none")) if one in present
    ]
    given = str(field.get("default", ""))
    if nullable:
        kind, default = f"{kind} | None", "None"
    elif given and inner.startswith("int"):
        default = str(int(given, 0))
    elif given and given != "null":
        default = given.capitalize() if inner == "bool" else json.dumps(given)
    if nullable and nullable != present:
        kind = f'Annotated[{kind}, "{field["versions"]}", "{field["nullableVersions"]}"]'
    elif present != list(message.versions):
        kind = f'Annotated[{kind}, "{field["versions"]}"]'
    name = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", field["name"]).lower()
    return f"    {name}: {kind} = {default}\n"


def _classes(message: _Message, uses: Counter[str]) -> Iterator[str]:
    """Yield a message's classes. A name that several messages use gets the message as a prefix."""
    names = {name: name if uses[name] == 1 else message.name + name for name in message.structs}
    for name, fields in message.structs.items():
        head = f"class {names[name]}(Row, frozen=True):\n"
        if name == message.name:
            versions = message.versions
            flexible = min(message.among(message.schema["flexibleVersions"]), default=None)
            api = (message.schema.get("apiKey", -1), versions[0], versions[-1], flexible)
            head = f"class {name}(Message, frozen=True):\n    api = Api{api}\n"
        yield head + "".join(_field(message, field, names) for field in fields)


def _schema(jars: list[zipfile.Path], name: str, first: int, last: int) -> Json:
    """Return a message's schema from the newest release of Kafka that has all these versions."""
    for jar in jars:
        text = (jar / f"common/message/{name}.json").read_text(encoding="utf-8")
        schema: Json = json.loads(re.sub(r"(?m)^\s*//.*", "", text))
        if in_range(first, schema["validVersions"]) and in_range(last, schema["validVersions"]):
            return schema
    sys.exit(f"no release in KAFKA_VERSIONS has the versions {first} to {last} of {name}")


def generate(jars: list[zipfile.Path], tier: str) -> str:
    """Return the source of one module."""
    messages: list[_Message] = []
    for api, (first, last) in TIERS[tier].items():
        is_data = api.startswith("ConsumerProtocol")
        names = [api] if is_data else [f"{api}Request", f"{api}Response"]
        messages += [_Message(_schema(jars, name, first, last), first, last) for name in names]
    uses = Counter(name for message in messages for name in message.structs)
    body = "\n\n".join(text for message in messages for text in _classes(message, uses))
    used = [name for name in _IMPORTS.split() if re.search(rf"\b{name}\b", body)]
    typing = "from typing import Annotated\n" if "Annotated[" in body else ""
    return (
        f'"""Kafka\'s {tier} messages, written by `tools/generate_kafka_messages`."""\n'
        "\n# ruff: noqa: D101, E501, I001, RUF100\n# fmt: off\n\n"
        f"from collections.abc import Sequence\n{typing}\n"
        f"from ringlog.broker.kafka.schema import {', '.join(used)}\n\n\n{body}"
    )


def _download(version: str, scratch: str) -> zipfile.Path:
    artifact = f"-Dartifact=org.apache.kafka:kafka-clients:{version}"
    command = ["mvn", "-B", "-q", "--strict-checksums", "dependency:copy", artifact]
    command.append(f"-DoutputDirectory={scratch}")
    if subprocess.run(command, cwd=scratch, check=False).returncode:
        sys.exit("Maven could not download kafka-clients; its output is above")
    return zipfile.Path(Path(scratch, f"kafka-clients-{version}.jar"))


def main(folder: Path) -> None:
    """Download the schemas and write every module into `folder`."""
    if shutil.which("mvn") is None:
        sys.exit("Maven is needed to download Kafka's schemas; install it (apt-get install maven)")
    with tempfile.TemporaryDirectory() as scratch:
        jars = [_download(version, scratch) for version in KAFKA_VERSIONS]
        for tier in TIERS:
            (folder / f"{tier}.py").write_text(generate(jars, tier), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
