"""Where a broker's files are. Refuses a place in which its records would vanish or be missed."""

import os
import re
from pathlib import Path

from ringlog.broker.config.broker import BrokerConfig, ConfigError
from ringlog.storage import portable

FSTAB = Path("/etc/fstab")


def check_data_place(config: BrokerConfig) -> None:
    """Raise ConfigError for a volume that is not mounted, or for memory that others rely on."""
    path = Path(config.data_dir).resolve()
    existing = next(one for one in (path, *path.parents) if os.path.lexists(one))
    is_new = existing != path or (path.is_dir() and not any(path.iterdir()))
    for mount_point in _mount_points() if is_new else ():
        if path.is_relative_to(mount_point) and not os.path.ismount(mount_point):
            raise ConfigError(
                f"data_dir {path} is on {mount_point}, which {FSTAB} lists but is not mounted",
                hint="mount it; the broker would otherwise start empty, on the wrong disk",
            )
    kind = portable.file_system_type(str(existing))
    if kind in portable.IN_MEMORY and not (config.is_local or config.allow_data_in_memory):
        raise ConfigError(
            f"data_dir {path} is in memory ({kind}), so a reboot would erase acknowledged records",
            hint="put it on a disk, or set allow_data_in_memory if the records may vanish",
        )


def beside_file(folder: Path, name: str, text: str) -> str:
    """Resolve a settings file's path. Refuse if that would pass over data in the old place."""
    if not text or text.startswith("~") or Path(text).is_absolute():
        return text
    path, here = folder / text, Path(text)
    has_data = here.is_file() or (here.is_dir() and any(here.iterdir()))
    if has_data and here.resolve() != path.resolve():
        raise ConfigError(
            f"{name} = {text} counts from the settings file, and means {path.absolute()}, but "
            f"{here.absolute()} in the working directory already holds data",
            hint=f"set {name} to the full path of the one that you mean",
        )
    return str(path)


def _mount_points() -> list[Path]:
    """Return the folders on which the system mounts a device when it boots."""
    try:
        rows = [line.split() for line in FSTAB.read_text(errors="replace").splitlines()]
    except OSError:
        return []
    return [
        Path(re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), row[1])).resolve()
        for row in rows
        if len(row) >= 4
        and not row[0].startswith("#")
        and row[1].startswith("/")
        # `ismount` cannot see a bind mount within one file system.
        and {"noauto", "bind", "rbind"}.isdisjoint(row[3].split(","))
    ]
