"""Protobuf schemas, which clients send as `.proto` text or as a file descriptor in base64.

Confluent's Python client uses only descriptors, and Java's sends text. `protoc` compiles the text,
so that both forms of one schema get the same id.
"""

import base64
import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.message import DecodeError

COMPILE_TIMEOUT_S = 10

Imports = tuple[tuple[str, str], ...]
"""The names and texts of the schemas that one refers to, each after its own imports."""


def serialized(text: str, imports: Imports) -> str:
    """Return a schema as a descriptor in base64. Raises ValueError."""
    return base64.b64encode(_descriptor(text, imports).SerializeToString()).decode()


def identity(text: str, imports: Imports) -> bytes:
    """Return bytes that are equal for all forms of a schema. Raises ValueError."""
    descriptor = _descriptor(text, imports)
    descriptor.ClearField("name")
    messages = list(descriptor.message_type)
    while messages:
        message = messages.pop()
        messages += message.nested_type
        for field in message.field:
            field.ClearField("json_name")
    return bytes(descriptor.SerializeToString(deterministic=True))


def _descriptor(text: str, imports: Imports) -> FileDescriptorProto:
    compiled = FileDescriptorSet()
    for name, source in (*dict(imports).items(), ("ringlog-schema.proto", text)):
        descriptor = _decoded(source) or _compile(source, compiled.SerializeToString())
        compiled.file.append(descriptor)
        compiled.file[-1].name = name
    return compiled.file[-1]


def _decoded(text: str) -> FileDescriptorProto | None:
    with suppress(ValueError, DecodeError):
        found = FileDescriptorProto.FromString(base64.b64decode(text, validate=True))
        if found.message_type or found.enum_type or found.extension or found.name:
            return found
    return None


@lru_cache(256)
def _compile(text: str, imports: bytes) -> FileDescriptorProto:
    """Compile a text, which can import only from the descriptor set and Google's own types."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "source").mkdir()
        Path(folder, "source", "ringlog-schema.proto").write_text(text, "utf-8")
        Path(folder, "imports").write_bytes(imports)
        options = ["--proto_path=source", "--descriptor_set_in=imports", "--descriptor_set_out=out"]
        done = subprocess.run(
            [sys.executable, "-P", "-m", "grpc_tools.protoc", *options, "ringlog-schema.proto"],
            cwd=folder,
            capture_output=True,
            timeout=COMPILE_TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            raise ValueError(done.stderr.decode(errors="replace").strip())
        return FileDescriptorSet.FromString(Path(folder, "out").read_bytes()).file[0]
