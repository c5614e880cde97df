"""Prints a file descriptor as `.proto` text, which Google's Python packages cannot do."""

import io
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any

from google.protobuf import descriptor_pool, message_factory, text_encoding, text_format
from google.protobuf.descriptor_pb2 import DescriptorProto, Edition, FileDescriptorProto
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field


def scalar_name(field: Field) -> str:
    """Return a field's type as the text spells it, or `enum`, `message` or `group`."""
    return str(Field.Type.Name(field.type)).removeprefix("TYPE_").lower()


def oneof_of(field: Field) -> int | None:
    """Return the index of a field's oneof, unless that only stands for proto3's `optional`."""
    return (
        field.oneof_index if field.HasField("oneof_index") and not field.proto3_optional else None
    )


def text_of(file: FileDescriptorProto, imported: Sequence[FileDescriptorProto]) -> str:
    """Print a file. `imported` defines its custom options, each file after its own imports."""
    return "".join(f"{line}\n" for line in _Printer(file, imported).lines())


def _quoted(text: str) -> str:
    return f'"{text_encoding.CEscape(text.encode(), as_utf8=False)}"'


def _block(head: str, *bodies: Iterable[str]) -> Iterator[str]:
    yield f"{head} {{"
    yield from (f"  {line}" for body in bodies for line in body)
    yield "}"


class _Printer:
    def __init__(self, file: FileDescriptorProto, imported: Sequence[FileDescriptorProto]) -> None:
        self._file = file
        self._syntax = file.syntax or "proto2"
        self._pool = descriptor_pool.DescriptorPool()
        for one in (*imported, file):
            with suppress(TypeError):  # an import is missing, so its options stay unknown
                self._pool.Add(one)
                message_factory.GetMessageClassesForFiles([one.name], self._pool)

    def lines(self) -> Iterator[str]:
        file = self._file
        if self._syntax == "editions":
            yield f'edition = "{Edition.Name(file.edition).removeprefix("EDITION_")}";'
        else:
            yield f"syntax = {_quoted(self._syntax)};"
        if file.package:
            yield f"package {file.package};"
        for index, name in enumerate(file.dependency):
            yield f"import {'public ' if index in file.public_dependency else ''}{_quoted(name)};"
        yield from self._statements(file)
        for message in file.message_type:
            yield from _block(f"message {message.name}", self._message(message))
        yield from self._enums_and_extensions(file)
        for service in file.service:
            methods = map(self._method, service.method)
            yield from _block(f"service {service.name}", self._statements(service), *methods)

    def _message(self, message: DescriptorProto) -> Iterator[str]:
        """Keep the order of nested types, since a record names its type by position.

        A map or a group defines a nested type at the place of its field.
        """
        yield from self._statements(message)
        nested = list(message.nested_type)
        for index, run in groupby(message.field, oneof_of):
            members: list[str] = []
            for field in run:
                own_type = _own_type(field, nested)
                while own_type is not None and (before := nested.pop(0)).name != own_type.name:
                    yield from _block(f"message {before.name}", self._message(before))
                if index is None:
                    yield from self._field(field, own_type)
                else:
                    members += self._field(field, own_type)
            if index is not None:
                oneof = message.oneof_decl[index]
                yield from _block(f"oneof {oneof.name}", self._statements(oneof), members)
        for other in nested:
            yield from _block(f"message {other.name}", self._message(other))
        yield from self._enums_and_extensions(message)
        for span in message.extension_range:
            yield f"extensions {span.start} to {span.end - 1}{self._brackets(span)};"
        yield from self._reserved(message, past_end=1)

    def _field(self, field: Field, own_type: DescriptorProto | None = None) -> Iterator[str]:
        is_plain = field.label == Field.LABEL_OPTIONAL and not field.proto3_optional
        label = Field.Label.Name(field.label).removeprefix("LABEL_").lower() + " "
        if oneof_of(field) is not None or (is_plain and self._syntax != "proto2"):
            label = ""
        tail = f"= {field.number}{self._brackets(field, *_built_in_options(field))}"
        if own_type is None:
            yield f"{label}{field.type_name or scalar_name(field)} {field.name} {tail};"
        elif own_type.options.map_entry:
            key, value = (one.type_name or scalar_name(one) for one in own_type.field)
            yield f"map<{key}, {value}> {field.name} {tail};"
        else:
            yield from _block(f"{label}group {own_type.name} {tail}", self._message(own_type))

    def _enums_and_extensions(self, owner: Any) -> Iterator[str]:
        for enum in owner.enum_type:
            values = (f"{one.name} = {one.number}{self._brackets(one)};" for one in enum.value)
            reserved = self._reserved(enum, past_end=0)
            yield from _block(f"enum {enum.name}", self._statements(enum), values, reserved)
        for field in owner.extension:
            yield from _block(f"extend {field.extendee}", self._field(field))

    def _reserved(self, owner: Any, *, past_end: int) -> Iterator[str]:
        for span in owner.reserved_range:
            yield f"reserved {span.start} to {span.end - past_end};"
        for name in owner.reserved_name:
            yield f"reserved {name if self._syntax == 'editions' else _quoted(name)};"

    def _method(self, method: Any) -> Iterable[str]:
        request = ("stream " if method.client_streaming else "") + method.input_type
        response = ("stream " if method.server_streaming else "") + method.output_type
        head = f"rpc {method.name}({request}) returns ({response})"
        return (
            _block(head, self._statements(method)) if method.HasField("options") else [f"{head};"]
        )

    def _statements(self, owner: Any) -> Iterator[str]:
        return (f"option {one};" for one in self._options(owner))

    def _brackets(self, owner: Any, *first: str) -> str:
        options = ", ".join([*first, *self._options(owner)])
        return options and f" [{options}]"

    def _options(self, owner: Any) -> Iterator[str]:
        # Only the classes of this printer's pool know the custom options.
        kind = self._pool.FindMessageTypeByName(owner.options.DESCRIPTOR.full_name)
        options = message_factory.GetMessageClass(kind).FromString(
            owner.options.SerializeToString()
        )
        for field, value in options.ListFields():
            name = f"(.{field.full_name})" if field.is_extension else field.name
            is_repeated = isinstance(value, Sequence) and not isinstance(value, str | bytes)
            for item in value if is_repeated else [value]:
                out = io.StringIO()
                text_format.PrintFieldValue(field, item, out, as_one_line=True)
                yield f"{name} = {out.getvalue()}"


def _own_type(field: Field, nested: Sequence[DescriptorProto]) -> DescriptorProto | None:
    """Return the nested type that a map or a group defines."""
    for one in nested:
        is_implied = one.options.map_entry or field.type == Field.TYPE_GROUP
        if is_implied and one.name == field.type_name.rpartition(".")[2]:
            return one
    return None


def _built_in_options(field: Field) -> Iterator[str]:
    if field.HasField("default_value"):
        value = field.default_value  # that of bytes is already escaped
        quoted = {Field.TYPE_STRING: _quoted(value), Field.TYPE_BYTES: f'"{value}"'}
        yield f"default = {quoted.get(field.type, value)}"
    usual = re.sub(r"_+(.?)", lambda found: found[1].upper(), field.name)
    if field.json_name not in {"", usual}:
        yield f"json_name = {_quoted(field.json_name)}"
