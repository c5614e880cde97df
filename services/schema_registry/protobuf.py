"""Protobuf schemas, which clients send as `.proto` text or as a file descriptor in base64.

Confluent's Python client uses only descriptors, and Java's sends text. `protoc` compiles the text,
so that both forms of one schema get the same id. This runs only in a checker process, and its
functions raise ValueError.
"""

import ast
import base64
import json
import os
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib import metadata, resources
from pathlib import Path

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto, FileDescriptorSet
from google.protobuf.message import DecodeError
from grpc_tools import protoc

from ringlog._extras import install_command
from ringlog.services.schema_registry.protobuf_text import text_of

OWN_NAME = "ringlog-schema.proto"

_PROVIDERS = {
    "googleapis-common-protos": "google/type",
    "confluent-kafka": "confluent_kafka/schema_registry/confluent",
}
"""The packages whose generated modules hold the imports that need no reference."""

Imports = Sequence[tuple[str, str]]
"""The names and texts of the schemas that one refers to, each after its own imports."""
Files = dict[str, FileDescriptorProto]


def serialized(text: str, imports: Imports) -> str:
    """Return a schema as a descriptor in base64."""
    return base64.b64encode(_as_given(text, _importable(imports)).SerializeToString()).decode()


def as_text(text: str, imports: Imports) -> str:
    """Return a schema as `.proto` text."""
    descriptor = _decoded(text)
    return text if descriptor is None else _printed(descriptor, _importable(imports))


def compiled(text: str, imports: Imports) -> list[FileDescriptorProto]:
    """Return the files that a schema imports, and then its own, with all type names in full."""
    files = _importable(imports)
    if (descriptor := _decoded(text)) is None:
        return _compile(text, files)
    try:
        return _compile(_printed(descriptor, files), files)
    except ValueError:  # a descriptor has always been accepted without all its imports
        return [*files.values(), descriptor]


def identities(text: str, imports: Imports) -> tuple[bytes, bytes]:
    """Return a schema's normal form, and the form by which a stored schema may be identified."""
    normal = compiled(text, imports)[-1]
    spelled = _without_names(_decoded(text) or normal)
    public = [normal.dependency[index] for index in normal.public_dependency]
    normal.dependency.sort()
    normal.public_dependency[:] = sorted(map(list(normal.dependency).index, public))
    # The order of messages stays, because a record names its type by position.
    for message in _messages(normal):
        message.field.sort(key=lambda field: field.number)
    return _without_names(normal), spelled


def _without_names(file: FileDescriptorProto) -> bytes:
    file.ClearField("name")
    for message in _messages(file):
        for field in message.field:
            field.ClearField("json_name")
    return bytes(file.SerializeToString(deterministic=True))


def _messages(file: FileDescriptorProto) -> list[DescriptorProto]:
    found = list(file.message_type)
    for message in found:
        found.extend(message.nested_type)  # the loop goes on with these
    return found


def _importable(imports: Imports) -> Files:
    files = dict(_provided())
    for name, source in imports:
        files[name] = _as_given(source, files)
        files[name].name = name
    return files


@cache
def _provided() -> Files:
    """Read the descriptors without importing their modules, which would load a Kafka client."""
    files = {}
    for package, folder in _PROVIDERS.items():
        with suppress(metadata.PackageNotFoundError):
            root = Path(str(metadata.distribution(package).locate_file(folder)))
            for path in root.rglob("*_pb2.py"):
                nodes = ast.walk(ast.parse(path.read_bytes()))
                values = (node.value for node in nodes if isinstance(node, ast.Constant))
                data = max((one for one in values if isinstance(one, bytes)), key=len, default=b"")
                if data:
                    file = FileDescriptorProto.FromString(data)
                    files[file.name] = file
    return files


def _as_given(text: str, files: Files) -> FileDescriptorProto:
    return _decoded(text) or _compile(text, files)[-1]


def _decoded(text: str) -> FileDescriptorProto | None:
    with suppress(ValueError, DecodeError):
        found = FileDescriptorProto.FromString(base64.b64decode(text, validate=True))
        if found.message_type or found.enum_type or found.extension or found.name:
            found.name = OWN_NAME
            return found
    return None


def _printed(file: FileDescriptorProto, files: Files) -> str:
    def imported(names: Sequence[str]) -> list[FileDescriptorProto]:
        wanted = dict.fromkeys(["google/protobuf/descriptor.proto", *names])
        lines = "".join(f"import {json.dumps(name)};" for name in wanted)
        return _compile(f'syntax = "proto3"; {lines}', files)[:-1]

    try:
        return text_of(file, imported(file.dependency))
    except ValueError:
        return text_of(file, imported([]))


def _compile(text: str, files: Files) -> list[FileDescriptorProto]:
    """Compile a text, which can import only `files` and `google/protobuf/*`."""
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile() as errors:
        source = Path(folder, "source")
        source.mkdir()
        (source / OWN_NAME).write_text(text, "utf-8")
        # Two files in one set may not define the same name, as a reference and a provided one can.
        sets = [Path(folder, str(number)) for number in range(len(files))]
        for path, file in zip(sets, files.values(), strict=True):
            path.write_bytes(FileDescriptorSet(file=[file]).SerializeToString())
        options = [
            f"--proto_path={source}",
            f"--proto_path={resources.files('grpc_tools') / '_proto'}",
            f"--descriptor_set_out={folder}/out",
            "--include_imports",
        ]
        if sets:
            options.append(f"--descriptor_set_in={os.pathsep.join(map(str, sets))}")
        stderr = os.dup(2)
        os.dup2(errors.fileno(), 2)
        try:
            status = protoc.main(["protoc", *options, OWN_NAME])
        finally:
            os.dup2(stderr, 2)
            os.close(stderr)
        if status:
            errors.seek(0)
            raise ValueError(_explained(errors.read().decode(errors="replace"), source))
        return list(FileDescriptorSet.FromString(Path(folder, "out").read_bytes()).file)


def _explained(errors: str, source: Path) -> str:
    text = errors.replace(f"{source}/", "").strip()
    if text.startswith(("google/type/", "confluent/")):
        return (
            f"{text}; if that import is built in, the registry needs: {install_command('schemas')}"
        )
    return text
