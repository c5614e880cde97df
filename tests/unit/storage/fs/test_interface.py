"""File name validation, and that each implementation provides the whole interface."""

from pathlib import Path

import pytest

from ringlog.storage.fs.interface import MAX_NAME_BYTES, Directory, DirectoryLock, File, check_name
from tests.unit.storage.file_systems import FILE_SYSTEMS


@pytest.mark.parametrize("name", ["a", "orders-0", "...", ".hidden", "a b", "é", "x" * 255])
def test_single_path_component_is_a_valid_name(name: str) -> None:
    assert check_name(name) == name


@pytest.mark.parametrize("name", ["", ".", "..", "/", "a/b", "../a", "a/", "a\0", "\0"])
def test_name_that_escapes_the_directory_is_rejected(name: str) -> None:
    with pytest.raises(ValueError, match="not a valid file name"):
        check_name(name)


def test_name_length_is_counted_in_bytes() -> None:
    assert check_name("é" * (MAX_NAME_BYTES // 2))
    with pytest.raises(ValueError, match="256 bytes, the limit is 255"):
        check_name("é" * 128)


@pytest.mark.parametrize("kind", FILE_SYSTEMS)
def test_each_implementation_has_all_protocol_methods(kind: str, tmp_path: Path) -> None:
    root = FILE_SYSTEMS[kind](tmp_path)
    root.create()
    for protocol, made in (
        (Directory, root),
        (File, root.open("a", create=True)),
        (DirectoryLock, root.lock()),
    ):
        calls = {name for name in vars(protocol) if not name.startswith("_")}
        assert calls <= set(dir(made))
