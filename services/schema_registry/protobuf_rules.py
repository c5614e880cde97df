"""Whether one Protobuf schema reads another's data, with the verdicts of Confluent's registry."""

from collections.abc import Iterator, Sequence
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field

from ringlog.services.schema_registry.protobuf_text import oneof_of, scalar_name

_INTERCHANGEABLE = (
    {"int32", "int64", "uint32", "uint64", "bool", "enum"},
    {"sint32", "sint64"},
    {"fixed32", "sfixed32"},
    {"fixed64", "sfixed64"},
    {"string", "bytes"},
)


class _Side:
    """A schema, which is the last of `files`, and the messages that it can use."""

    def __init__(self, files: Sequence[FileDescriptorProto]) -> None:
        self.file = files[-1]
        self.messages: dict[str, DescriptorProto] = {}
        self.local_names: dict[str, str] = {}
        """Each message's name without its package."""
        for file in files:
            self._add(f".{file.package}" if file.package else "", "", file.message_type)

    def _add(self, package: str, outer: str, messages: Sequence[DescriptorProto]) -> None:
        for message in messages:
            name = f"{outer}.{message.name}"
            self.messages[package + name] = message
            # A map's entry type is named after its field, which may be renamed.
            self.local_names[package + name] = "map" if message.options.map_entry else name[1:]
            self._add(package, name, message.nested_type)

    def type_of(self, field: Field) -> str:
        if field.type in {Field.TYPE_MESSAGE, Field.TYPE_GROUP}:
            return f"message {self.local_names.get(field.type_name, field.type_name)}"
        return scalar_name(field)

    def has_label(self, field: Field) -> bool:
        """Return whether the text says `optional`, `required` or `repeated`."""
        if field.label != Field.LABEL_OPTIONAL or field.proto3_optional:
            return True
        return self.file.syntax in {"", "proto2"} and oneof_of(field) is None


def problems(
    reader: Sequence[FileDescriptorProto], writer: Sequence[FileDescriptorProto]
) -> list[str]:
    """Return why one schema cannot read another's data. Each comes after its imports."""
    return list(dict.fromkeys(_Comparison(_Side(reader), _Side(writer)).problems()))


class _Comparison:
    def __init__(self, reader: _Side, writer: _Side) -> None:
        self._reader = reader
        self._writer = writer
        self._followed: set[tuple[str, str]] = set()
        self._due: list[tuple[DescriptorProto, DescriptorProto]] = []

    def problems(self) -> Iterator[str]:
        read = self._reader.file
        written = self._writer.file
        if read.package != written.package:
            yield f"package {written.package!r} is not {read.package!r}"
        yield from self._pair(read.message_type, written.message_type)
        while self._due:
            read, written = self._due.pop()
            yield from self._pair(read.nested_type, written.nested_type)
            yield from self._fields(read, written)
            yield from _oneof_problems(read, written)

    def _pair(self, read: Sequence[Any], written: Sequence[Any]) -> Iterator[str]:
        by_name = {one.name: one for one in read}
        for message in written:
            if message.options.map_entry:
                continue
            if message.name in by_name:
                self._due.append((by_name[message.name], message))
            else:
                yield f"message {message.name} is missing"

    def _fields(self, reader: DescriptorProto, writer: DescriptorProto) -> Iterator[str]:
        read = {one.number: one for one in reader.field}
        written = {one.number: one for one in writer.field}
        for number, field in (written | read).items():
            what = f"field {field.name!r} ({number}) of {reader.name}"
            if number in read and number in written:
                if why := self._field_problem(field, written[number]):
                    yield f"{what}: {why}"
            elif field.label == Field.LABEL_REQUIRED:
                yield f"{what} is required, but only one of the schemas has it"

    def _field_problem(self, read: Field, written: Field) -> str:
        read_type = self._reader.type_of(read)
        written_type = self._writer.type_of(written)
        types = {read_type, written_type}
        if len(types) > 1 and not any(types <= same for same in _INTERCHANGEABLE):
            return f"{written_type} cannot be read as {read_type}"
        if read_type.startswith("message"):
            self._follow(read.type_name, written.type_name)
            return ""
        has_labels = self._reader.has_label(read) and self._writer.has_label(written)
        if has_labels and read.label != written.label and read_type not in {"string", "bytes"}:
            return "a number cannot change between optional, required and repeated"
        return ""

    def _follow(self, read: str, written: str) -> None:
        """Compare the types of a field too, since they can come from different imports."""
        is_known = read in self._reader.messages and written in self._writer.messages
        if is_known and (read, written) not in self._followed:
            self._followed.add((read, written))
            self._due.append((self._reader.messages[read], self._writer.messages[written]))


def _oneof_problems(reader: DescriptorProto, writer: DescriptorProto) -> Iterator[str]:
    read = _oneofs(reader)
    written = _oneofs(writer)
    written_numbers = {one.number for one in writer.field}
    for name, numbers in read.items():
        old = numbers & written_numbers
        if len(old) > 1 and not any(old <= together for together in written.values()):
            yield f"oneof {name!r} of {reader.name} joins fields that could be set together"
    read_numbers = {one.number for one in reader.field}
    for name, numbers in written.items():
        is_kept = name in read or numbers & read_numbers
        if is_kept and (missing := numbers - read_numbers):
            yield f"oneof {name!r} of {reader.name} lacks field {min(missing)}"


def _oneofs(message: DescriptorProto) -> dict[str, set[int]]:
    found: dict[str, set[int]] = {}
    for field in message.field:
        if (index := oneof_of(field)) is not None:
            found.setdefault(message.oneof_decl[index].name, set()).add(field.number)
    return found
