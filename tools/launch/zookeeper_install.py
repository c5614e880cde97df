"""Install ZooKeeper and Java into the user's cache, for `ringlog cluster local --install`.

Only what `zookeeper_server` cannot find is installed, and it looks in the cache last.
"""

import os
import re
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

from ringlog.tools.launch import downloads
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.zookeeper_server import (
    CACHED_JAVA,
    CACHED_ZOOKEEPER,
    HOME_VARIABLE,
    ZooKeeperFailed,
    find_class_path,
    find_java,
)

ZOOKEEPER_VERSION = "3.9.6"
JAVA_VERSION = "17"

_MAVEN_LIBRARIES = (
    # The server needs these, but its artifact leaves them to the application.
    "io.dropwizard.metrics:metrics-core:4.1.12.1",
    "org.xerial.snappy:snappy-java:1.1.10.5",
    "org.slf4j:slf4j-simple:2.0.13",
)
_DEBIAN_JARS = {
    "libzookeeper-java": ("zookeeper", "zookeeper-jute"),
    "libcommons-io-java": ("commons-io",),
    "libdropwizard-metrics-java": ("metrics-core",),
    "libnetty-java": (
        *("netty-buffer", "netty-codec", "netty-common", "netty-handler", "netty-resolver"),
        *("netty-transport", "netty-transport-native-epoll", "netty-transport-native-unix-common"),
    ),
    "libslf4j-java": ("slf4j-api", "slf4j-simple"),
    "libsnappy-java": ("snappy-java",),
}
"""The jars that the server needs from each package. Some of the others conflict with them."""

_DOWNLOAD_JAVA = (
    f"download a Java {JAVA_VERSION} runtime from https://adoptium.net/temurin/releases, unpack "
    "it, and set JAVA_HOME to its directory"
)
_DOWNLOAD_ZOOKEEPER = (
    f"download apache-zookeeper-{ZOOKEEPER_VERSION}-bin.tar.gz from "
    f"https://archive.apache.org/dist/zookeeper/zookeeper-{ZOOKEEPER_VERSION}/, unpack it, and "
    f"set {HOME_VARIABLE} to its directory"
)


def install_missing(say: Callable[[str], None]) -> None:
    """Install Java and ZooKeeper unless they are found, and report the progress to `say`.

    Raises:
        ProcessFailed: JAVA_HOME or ZOOKEEPER_HOME is wrong, the cache is not writable, or no
            package tool could install something. The hint then says what to download.
    """
    needs_java = _is_missing(find_java, "JAVA_HOME")
    needs_zookeeper = _is_missing(find_class_path, HOME_VARIABLE)
    then = f"; then {_DOWNLOAD_ZOOKEEPER}" if needs_zookeeper else ""
    if needs_java:
        tools = {"apt-get": java_from_apt, "micromamba": _java_from_conda_forge}
        _install("Java", CACHED_JAVA, tools, _DOWNLOAD_JAVA + then, say)
    if needs_zookeeper:
        tools = {"mvn": zookeeper_from_maven, "apt-get": zookeeper_from_apt}
        _install("ZooKeeper", CACHED_ZOOKEEPER, tools, _DOWNLOAD_ZOOKEEPER, say)


def _is_missing(find: Callable[[], object], variable: str) -> bool:
    try:
        find()
    except ZooKeeperFailed:
        if os.environ.get(variable):  # it would also take precedence over what we install
            raise
        return True
    return False


def _install(
    what: str,
    name: str,
    tools: Mapping[str, Callable[[Path], None]],
    by_hand: str,
    say: Callable[[str], None],
) -> None:
    """Try each package tool that the machine has, until one succeeds."""
    folder = downloads.cache_directory() / name
    reasons = []
    for tool, install in tools.items():
        if downloads.find(tool) is None:
            reasons.append(f"{tool} is not on PATH")
            continue
        say(f"installing {what} into {folder} with {tool}")
        try:
            downloads.cached(name, install)
        except ProcessFailed as error:
            say(str(error))
            reasons.append(error.cause)
        except OSError as error:
            raise ProcessFailed(
                f"cannot install {what} into {folder}: {error}",
                hint="set XDG_CACHE_HOME to a writable directory with free space",
            ) from error
        else:
            return
    raise ProcessFailed(f"cannot install {what}: {', and '.join(reasons)}", hint=by_hand)


def java_from_apt(folder: Path) -> None:
    """Unpack the distribution's Java, with its programs in `folder/bin`."""
    # The name of the real package depends on the release of the distribution.
    downloads.from_apt(folder, "default-jre-headless")
    default = folder / "usr/lib/jvm/default-java"
    version = re.search(r"java-1\.(\d+)", str(default.readlink())) if default.is_symlink() else None
    downloads.from_apt(folder, f"openjdk-{version[1] if version else JAVA_VERSION}-jre-headless")
    for programs in sorted(folder.glob("usr/lib/jvm/*/bin"))[:1]:
        (folder / "bin").symlink_to(programs)
    downloads.run(str(folder / "bin/java"), "-version")  # a system library may be missing


def _java_from_conda_forge(folder: Path) -> None:
    downloads.from_conda_forge(folder, f"openjdk={JAVA_VERSION}")
    downloads.run(str(folder / "bin/java"), "-version")


def zookeeper_from_maven(folder: Path, version: str = ZOOKEEPER_VERSION) -> None:
    """Make `folder` usable as ZOOKEEPER_HOME."""
    java = Path(find_java())
    is_ours = java.is_relative_to(downloads.cache_directory())
    downloads.from_maven(
        folder,
        f"org.apache.zookeeper:zookeeper:{version}",
        *_MAVEN_LIBRARIES,
        java_home=java.resolve().parent.parent if is_ours else None,
    )


def zookeeper_from_apt(folder: Path) -> None:
    """Make `folder` usable as ZOOKEEPER_HOME, with the distribution's jars."""
    (folder / "lib").mkdir(parents=True)
    unpacked = folder / "unpacked"
    downloads.from_apt(unpacked, *_DEBIAN_JARS)
    for package, names in _DEBIAN_JARS.items():
        for name in names:
            jar = unpacked / f"usr/share/java/{name}.jar"
            if not jar.exists():
                raise ProcessFailed(f"{package} has no {jar.name}", hint=_DOWNLOAD_ZOOKEEPER)
            shutil.copy(jar, folder / "lib")
    shutil.rmtree(unpacked)
