"""Unpack servers into the user's cache, so that the tests need no root and install no service.

    python -m tests.runner.servers PACKAGE...

Prints the shell commands that make them available, and that add the packages which could not be
unpacked to the array MISSING. It runs while ringlog is being installed, so it uses only the
standard library.
"""

import shlex
import sys
from functools import partial

from ringlog.tools.launch import downloads
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.zookeeper_install import java_from_apt, zookeeper_from_apt
from ringlog.tools.launch.zookeeper_server import CACHED_JAVA, CACHED_ZOOKEEPER

PROGRAMS = {
    "logrotate": ("usr/sbin/logrotate",),
    "mosquitto": ("usr/sbin/mosquitto", "usr/bin/mosquitto_passwd"),
    "mosquitto-clients": ("usr/bin/mosquitto_pub", "usr/bin/mosquitto_sub"),
    "redis-server": ("usr/bin/redis-server",),
    "strace": ("usr/bin/strace",),
}


def quote(path):
    return shlex.quote(str(path))


def unpack_programs(package, folder):
    """Unpack a package, and write scripts into `folder/bin` that run it with its libraries."""
    root = folder / "root"
    (folder / "bin").mkdir(parents=True)
    downloads.from_apt(root, package, with_dependencies=True)
    libraries = ":".join(map(str, [root / "usr/lib", *root.glob("**/lib/*-linux-*")]))
    for name in PROGRAMS[package]:
        program = root / name
        if not program.exists():
            if not program.is_symlink():
                raise FileNotFoundError(f"it has no {name}")
            # It links to a file of a dependency that the system already has.
            target = "/" / program.resolve().relative_to(root.resolve())
            program.unlink()
            program.symlink_to(target)
        script = folder / "bin" / program.name
        script.write_text(
            f'#!/bin/sh\nLD_LIBRARY_PATH={quote(libraries)} exec {quote(program)} "$@"\n'
        )
        script.chmod(0o755)


def unpack_postgres(package, folder):
    """Unpack PostgreSQL, whose programs `tests/fixtures/postgres.py` runs."""
    downloads.from_apt(folder, package, with_dependencies=True)
    if not any(folder.glob("usr/lib/postgresql/*/bin/pg_ctl")):
        raise FileNotFoundError("it has no pg_ctl")


def provide(package):
    """Unpack a package unless it is in the cache, and return the command that selects it."""
    if package == "libzookeeper-java":
        folder = downloads.cached(CACHED_ZOOKEEPER, zookeeper_from_apt)
        return f"export ZOOKEEPER_HOME={quote(folder)}"
    if package == "postgresql":
        unpack = partial(unpack_postgres, package)
        return f"export TEST_POSTGRES_ROOT={quote(downloads.cached(package, unpack))}"
    if package == "default-jre-headless":
        folder = downloads.cached(CACHED_JAVA, java_from_apt)
    else:
        folder = downloads.cached(package, partial(unpack_programs, package))
    return f'export PATH="$PATH":{quote(folder / "bin")}'


def main(packages):
    for package in packages:
        try:
            command = provide(package)
        except (ProcessFailed, OSError) as error:
            sys.stderr.write(f"cannot unpack {package}: {error}\n")
            command = f"MISSING+=({package})"
        sys.stdout.write(f"{command}\n")


if __name__ == "__main__":
    main(sys.argv[1:])
