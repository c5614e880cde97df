"""Install outside software into the user's cache, without root, with the machine's package tools.

Those tools already know the user's mirrors and proxies, and check each download against the
repository's checksum. This module needs only the standard library, because `tools/zookeeper`
imports it without installing ringlog's dependencies.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable, Mapping
from pathlib import Path

from ringlog.tools.launch.errors import ProcessFailed

SYSTEM_TRUST_STORES = (Path("/etc/ssl/certs/java/cacerts"), Path("/etc/pki/java/cacerts"))
"""Where Debian and Red Hat keep the certificate authorities for Java."""
_SHOWN_LOG_CHARACTERS = 3000


def find(name: str) -> str | None:
    """Find a program in this interpreter's environment (activated or not), and then on PATH."""
    # Do not resolve symlinks: a virtual environment's Python links to a file outside it.
    own = str(Path(sys.executable).parent)
    return shutil.which(name, path=os.pathsep.join([own, *os.get_exec_path()]))


def run(
    program: str,
    *arguments: object,
    cwd: Path | None = None,
    variables: Mapping[str, str] | None = None,
) -> str:
    """Run a program and return its output. Raise ProcessFailed if it is missing or fails."""
    if (path := find(program)) is None:
        raise ProcessFailed(f"{program} is not on PATH", hint=f"install {program}")
    done = subprocess.run(
        [path, *map(str, arguments)],
        cwd=cwd,
        env={**os.environ, **(variables or {})},
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if done.returncode:
        log = (done.stdout + done.stderr)[-_SHOWN_LOG_CHARACTERS:].strip()
        last = log.rpartition("\n")[2]
        raise ProcessFailed(
            f"{program} exited with code {done.returncode}", hint=f"last output: {last}", log=log
        )
    return done.stdout


def cache_directory(environment: Mapping[str, str] = os.environ) -> Path:
    """Return the directory that holds one subdirectory for each installed package."""
    # Unlike `Path.home`, this does not raise for a user without a home directory.
    default = os.path.expanduser("~/.cache")  # noqa: PTH111
    return Path(environment.get("XDG_CACHE_HOME") or default).absolute() / "ringlog" / "servers"


def installed(name: str, environment: Mapping[str, str] = os.environ) -> Path | None:
    """Return a package's directory in the cache, or None unless it is completely installed."""
    folder = cache_directory(environment) / name
    # Unlike `Path.exists`, this does not raise if the cache belongs to another user.
    paths = (str(folder), f"{folder}.complete")
    return folder if all(map(os.path.exists, paths)) else None


def cached(name: str, install: Callable[[Path], None]) -> Path:
    """Return a cache directory, after calling `install(directory)` unless it is complete."""
    cache = cache_directory()
    folder = cache / name
    marker = cache / f"{name}.complete"
    if not installed(name):
        import fcntl  # Windows imports this module too, but installs no server

        cache.mkdir(parents=True, exist_ok=True)
        with (cache / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not installed(name):
                marker.unlink(missing_ok=True)  # left over if the user removed only the directory
                shutil.rmtree(folder, ignore_errors=True)
                install(folder)
                marker.touch()
    return folder


def from_maven(folder: Path, *artifacts: str, java_home: Path | None = None) -> None:
    """Copy artifacts (`GROUP:NAME:VERSION`) and their dependencies into `folder/lib`."""
    dependency = (
        "<dependency><groupId>{}</groupId><artifactId>{}</artifactId>"
        "<version>{}</version></dependency>"
    )
    dependencies = "".join(dependency.format(*artifact.split(":")) for artifact in artifacts)
    folder.mkdir()
    (folder / "pom.xml").write_text(
        "<project><modelVersion>4.0.0</modelVersion><groupId>ringlog</groupId>"
        "<artifactId>server</artifactId><version>1</version>"
        f"<dependencies>{dependencies}</dependencies></project>"
    )
    goal = ("dependency:copy-dependencies", "-DoutputDirectory=lib", "-DincludeScope=runtime")
    variables = _downloaded_java_variables(java_home) if java_home else {}
    run("mvn", "-B", "-q", "--strict-checksums", *goal, cwd=folder, variables=variables)
    # Maven does not check again what an earlier, lenient run has left in its local repository.
    for jar in folder.glob("lib/*.jar"):
        if not zipfile.is_zipfile(jar):
            raise ProcessFailed(
                f"{jar.name} from Maven is truncated, or is not a jar",
                hint="delete it from Maven's local repository (~/.m2/repository), and try again",
            )


def _downloaded_java_variables(java_home: Path) -> dict[str, str]:
    """Return the environment in which Maven runs on a Java from our cache.

    That Java has its own list of certificate authorities, without those that the machine's owner
    has added for a proxy or a mirror. It gets the machine's list instead.
    """
    variables = {"JAVA_HOME": str(java_home)}
    if store := next(filter(Path.exists, SYSTEM_TRUST_STORES), None):
        own_options = os.environ.get("MAVEN_OPTS", "")  # they come last, and so take precedence
        variables["MAVEN_OPTS"] = f"-Djavax.net.ssl.trustStore={store} {own_options}".strip()
    return variables


def from_conda_forge(folder: Path, *packages: str) -> None:
    """Create a conda environment in `folder`, which has the packages' programs in `bin`."""
    run("micromamba", "create", "-qy", "-p", folder, "-cconda-forge", *packages)


def from_apt(folder: Path, *packages: str, with_dependencies: bool = False) -> None:
    """Unpack Debian packages into `folder`, without running their installation scripts.

    `with_dependencies` adds the packages that they need and that the system does not have.
    """

    def download(work: Path, *options: str) -> None:
        names = set(packages)
        if with_dependencies:
            install = ("install", "--simulate", "--no-install-recommends", "-oDir::Log::Planner=")
            plan = run("apt-get", *options, *install, *packages)
            names.update(re.findall(r"^Inst (\S+)", plan, re.MULTILINE))
        run("apt-get", *options, "-oAcquire::Retries=3", "download", *sorted(names), cwd=work)

    folder.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as name:
        work = Path(name)
        try:
            download(work)
        except ProcessFailed:
            # The system's package lists may be missing or stale, and only root can update them.
            own = cache_directory() / "apt"
            (own / "partial").mkdir(parents=True, exist_ok=True)
            options = (f"-oDir::State::Lists={own}", f"-oDir::Cache={work}")
            # The hooks of an update would change the system's own caches.
            no_hooks = work / "apt.conf"
            no_hooks.write_text("#clear APT::Update;\n")
            run("apt-get", *options, "-c", no_hooks, "-oAcquire::Languages=none", "update")
            download(work, *options)
        for archive in work.glob("*.deb"):
            run("dpkg", "--extract", archive, folder)
    # Packages link to their own files by absolute paths, as Java does to its settings in /etc.
    for link in [path for path in folder.rglob("*") if path.is_symlink()]:
        target = link.readlink()
        if target.is_absolute() and (inside := folder / target.relative_to("/")).exists():
            link.unlink()
            link.symlink_to(inside)
