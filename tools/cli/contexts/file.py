"""Read and change contexts.toml, which has one table for each context.

A context decides which cluster a deletion reaches, and whether the command asks first. So any
mistake anywhere in the file is an error: a misspelled `confirm` must not turn the question off.

People also edit the file by hand. A change therefore adds or removes only the lines of one table,
and is written only if the result parses to what was intended.
"""

import json
import os
import re
import sys
import time
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from ringlog.client.errors import InvalidArgument
from ringlog.client.runtime.config import bootstrap_addresses
from ringlog.storage.shell import shell_command

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_NAME_RULE = "use up to 64 letters, digits, dots, dashes and underscores"
_KEYS = ("bootstrap_servers", "credentials", "confirm")
_TABLE_START = re.compile(r"^(?=(?:[ \t]*#.*\n)*[ \t]*\[)", re.MULTILINE)
"""The position before a table's header, or before a comment that stands directly above it."""
_LOCK_TIMEOUT_S = 3


class Context(NamedTuple):
    """A named cluster."""

    name: str
    bootstrap_servers: str
    credentials: str = ""
    """The absolute path of the key file. If it is empty, no key is used."""
    confirm: bool = False
    """Whether destructive commands ask first."""


def path() -> Path:
    """Return the place of the file, which need not exist."""
    folder = os.environ.get("XDG_CONFIG_HOME")
    if not folder and sys.platform == "win32":
        folder = os.environ.get("APPDATA")
    return Path(folder or Path.home() / ".config").absolute() / "ringlog" / "contexts.toml"


def load() -> dict[str, Context]:
    """Return all contexts by their names. Raises InvalidArgument if the file is damaged."""
    return _parse(_read())


def find(name: str) -> Context:
    """Return one context. Raises InvalidArgument."""
    return _one_of(load(), name)


def add(context: Context) -> None:
    """Store a new context. Raises InvalidArgument."""
    if not _NAME.fullmatch(context.name):
        raise InvalidArgument(f"invalid context name {context.name!r}", hint=_NAME_RULE)
    # TOML's basic strings are written as JSON's are.
    header = json.dumps(context.name) if "." in context.name else context.name
    values = {key: getattr(context, key) for key in _KEYS}
    lines = [f"{key} = {json.dumps(v, ensure_ascii=False)}\n" for key, v in values.items() if v]
    table = f"[{header}]\n{''.join(lines)}"

    def append(text: str) -> tuple[str, dict[str, Context]]:
        contexts = _parse(text)
        if context.name in contexts:
            raise InvalidArgument(
                f"context {context.name!r} already exists",
                hint="to replace it, first run "
                + shell_command("ringlog context remove", context.name),
            )
        return f"{text.rstrip()}\n\n{table}".lstrip(), contexts | {context.name: context}

    _change(append)


def remove(name: str) -> None:
    """Delete a context. Raises InvalidArgument."""
    find(name)  # before `_change` creates the folder

    def cut(text: str) -> tuple[str, dict[str, Context]]:
        contexts = _parse(text)
        del contexts[_one_of(contexts, name).name]
        header = re.compile(rf"""^[ \t]*\[\s*(["']?){re.escape(name)}\1\s*\]""", re.MULTILINE)
        return "".join(one for one in _TABLE_START.split(text) if not header.search(one)), contexts

    _change(cut)


def _one_of(contexts: dict[str, Context], name: str) -> Context:
    if name not in contexts:
        known = f"it has {', '.join(contexts)}" if contexts else "add one with ringlog context add"
        raise InvalidArgument(f"there is no context {name!r} in {path()}", hint=known)
    return contexts[name]


def _read() -> str:
    try:
        return path().read_text(encoding="utf-8-sig")
    except FileNotFoundError:
        return ""
    except UnicodeDecodeError:
        raise InvalidArgument(f"{path()} is not UTF-8", hint="save it as UTF-8") from None
    except OSError as error:
        raise InvalidArgument(f"cannot read {path()}: {error.strerror}") from None


def _parse(text: str) -> dict[str, Context]:
    try:
        return {name: _context(name, table) for name, table in tomllib.loads(text).items()}
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"{path()} is damaged: {error}", hint="correct the file") from None


def _context(name: str, table: object) -> Context:
    """Check one table of the file. Raises ValueError."""
    if not isinstance(table, dict):
        raise ValueError(f"{name!r} is not inside a table such as [prod]")  # noqa: TRY004 bad input
    if not _NAME.fullmatch(name):
        raise ValueError(f"invalid context name {name!r}: {_NAME_RULE}")
    if unknown := sorted(table.keys() - set(_KEYS)):
        raise ValueError(f"[{name}] has the unknown key {unknown[0]!r} (valid: {', '.join(_KEYS)})")
    if "bootstrap_servers" not in table:
        raise ValueError(f"[{name}] has no bootstrap_servers")
    try:
        addresses = bootstrap_addresses(table["bootstrap_servers"], {})
    except InvalidArgument as error:
        raise ValueError(f"in [{name}], {error.cause}") from None
    key_file = table.get("credentials", "")
    if not isinstance(key_file, str) or not key_file.isprintable():
        # A Windows path in double quotes can contain \t or \n by accident.
        raise ValueError(f"credentials of [{name}] must be a path, such as 'prod.key'")
    confirm = table.get("confirm", False)
    if not isinstance(confirm, bool):
        raise ValueError(f"confirm of [{name}] must be true or false, without quotes")  # noqa: TRY004 bad input
    if key_file:
        key_file = str(path().parent / os.path.expanduser(key_file))  # noqa: PTH111 never raises
    return Context(name, ",".join(addresses), key_file, confirm)


def _change(edit: Callable[[str], tuple[str, dict[str, Context]]]) -> None:
    """Replace the file atomically. `edit` returns the new text, and the contexts it must have.

    As in git, the new version is also the lock: only one command can create it, and the file is
    read after that. So two commands never lose each other's change.
    """
    target = path().resolve()  # keep a symbolic link, such as one into a repository of dotfiles
    target.parent.mkdir(parents=True, exist_ok=True)
    draft = target.with_name(f"{target.name}.lock")
    _create_alone(draft)
    try:
        text, intended = edit(_read())
        if _parse(text) != intended:
            raise InvalidArgument(f"cannot change {path()} safely", hint="edit it by hand")
        with draft.open("w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        if target.exists():
            draft.chmod(target.stat().st_mode)
        draft.replace(target)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


def _create_alone(draft: Path) -> None:
    deadline_s = time.monotonic() + _LOCK_TIMEOUT_S
    while True:
        try:
            draft.touch(0o600, exist_ok=False)
            return
        except FileExistsError:
            if time.monotonic() > deadline_s:
                hint = f"if no other command is running, delete {draft}"
                raise InvalidArgument(
                    "another command is changing the contexts", hint=hint
                ) from None
            time.sleep(0.02)
