"""Find Java and the ZooKeeper jars, and run one ZooKeeper server as a child process.

`tools/zookeeper`, `cluster local`, the benchmarks and the tests use this module. It needs only the
standard library, so it works before ringlog's dependencies are installed.

Source: ZooKeeper administrator's guide 3.8 (configuration, four letter words, TLS).
"""

import os
import shutil
import signal
import socket
import ssl
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ringlog.client.clock import monotonic
from ringlog.tools.launch.downloads import installed
from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.exits import wait_for_exit
from ringlog.tools.launch.ports import HOST, is_free
from ringlog.tools.launch.signals import child_preexec_fn

DEBIAN_JARS = Path("/usr/share/java")
HOME_VARIABLE = "ZOOKEEPER_HOME"
CONFIG_VARIABLE = "ZOOCFGDIR"
CACHED_JAVA = "java"
CACHED_ZOOKEEPER = "zookeeper"
"""The names under which `zookeeper_install` puts the two into the user's cache."""
INSTALL = (
    "sudo apt-get install -y --no-install-recommends default-jre-headless libzookeeper-java, or "
    "without root: ringlog cluster local --install"
)
MAIN_CLASS = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
START_DEADLINE_S = 60.0
STOP_DEADLINE_S = 10.0
SHOWN_LOG_LINES = 40
_POLL_S = 0.02
_RESPONSE_DEADLINE_S = 5.0
_PROBE_DEADLINE_S = 0.5

# The manifest of Debian's zookeeper.jar lists only the jars that a server without TLS needs. TLS
# also needs these Netty jars, and the server logs nothing without slf4j-simple.
_DEBIAN_EXTRA = (
    *("netty-codec", "netty-resolver", "netty-transport-native-unix-common"),
    "slf4j-simple",
)


class ZooKeeperFailed(ProcessFailed):
    """ZooKeeper failed to start or exited unexpectedly."""


@dataclass(frozen=True)
class Tls:
    """The TLS configuration of a server. All files are in PEM format."""

    key_and_certificate: Path
    authorities: Path
    """CA certificates. The server verifies clients with them, and `four_letter` the server."""
    client_certificate: Path
    """The client key and certificate that `four_letter` presents."""
    requires_client_certificate: bool = True


@dataclass(frozen=True)
class Settings:
    """The server's configuration. By default, session timeouts range from 2 to 20 ticks."""

    tick_ms: int = 2_000
    max_session_ms: int | None = None
    connections_per_host: int = 0
    """0 means unlimited, because many local brokers and tools share one IP address."""
    four_letter_commands: str = "ruok,srvr,stat,mntr"
    """The enabled four-letter commands, or `*` for all."""
    heap: str = "256m"
    tls: Tls | None = None
    extra: Mapping[str, str] = field(default_factory=dict)
    """Extra zoo.cfg entries, written verbatim."""


def find_java(environment: Mapping[str, str] = os.environ) -> str:
    """Return the path of `java`, from JAVA_HOME if set, else from PATH or the user's cache.

    Raises:
        ZooKeeperFailed: Java was not found.
    """
    home = environment.get("JAVA_HOME")
    search = str(Path(home) / "bin") if home else environment.get("PATH", os.defpath)
    java = shutil.which("java", path=search)
    if java is None and not home and (cached := installed(CACHED_JAVA, environment)):
        java = str(cached / "bin/java")
    if java is None:
        raise ZooKeeperFailed(
            f"no java in {search}, and ZooKeeper needs Java",
            hint=f"correct or unset JAVA_HOME; to get Java: {INSTALL}" if home else INSTALL,
        )
    return java


def find_class_path(
    environment: Mapping[str, str] = os.environ, debian: Path = DEBIAN_JARS
) -> list[str]:
    """Return the server's class path, from ZOOKEEPER_HOME, Debian's packages or the user's cache.

    ZOOKEEPER_HOME is an unpacked release, or any directory with the jars in it or in its `lib`.
    ZOOCFGDIR may name a directory with a logging configuration.

    Raises:
        ZooKeeperFailed: No ZooKeeper jar was found.
    """
    named = environment.get(HOME_VARIABLE)
    settings = environment.get(CONFIG_VARIABLE)
    front = [settings] if settings else []
    if named:
        home = Path(named)
        if not [*home.glob("zookeeper*.jar"), *home.glob("lib/zookeeper*.jar")]:
            raise ZooKeeperFailed(
                f"no zookeeper*.jar in {home} or {home / 'lib'}",
                hint=f"set {HOME_VARIABLE} to the directory of an unpacked ZooKeeper release",
            )
        logging = [str(home / "conf")] if not front and (home / "conf").is_dir() else []
        return [*front, *logging, str(home / "*"), str(home / "lib" / "*")]
    if not (debian / "zookeeper.jar").exists():
        if cached := installed(CACHED_ZOOKEEPER, environment):
            return [*front, str(cached / "lib" / "*")]
        raise ZooKeeperFailed(
            f"ZooKeeper is not installed: no {debian / 'zookeeper.jar'}",
            hint=f"{INSTALL} (or unpack a release and set {HOME_VARIABLE} to its directory)",
        )
    extra = [debian / f"{name}.jar" for name in _DEBIAN_EXTRA]
    return [*front, str(debian / "zookeeper.jar"), *(str(jar) for jar in extra if jar.exists())]


def config_text(data: Path, host: str, port: int, settings: Settings) -> str:
    """Return the contents of zoo.cfg for a standalone server."""
    secure = settings.tls is not None
    values = {
        "tickTime": str(settings.tick_ms),
        "dataDir": str(data),
        "secureClientPort" if secure else "clientPort": str(port),
        "secureClientPortAddress" if secure else "clientPortAddress": host,
        "maxClientCnxns": str(settings.connections_per_host),
        "admin.enableServer": "false",
        "4lw.commands.whitelist": settings.four_letter_commands,
        "autopurge.snapRetainCount": "3",
        "autopurge.purgeInterval": "1",
    }
    if settings.max_session_ms is not None:
        values["maxSessionTimeout"] = str(settings.max_session_ms)
    if settings.tls is not None:
        values["serverCnxnFactory"] = "org.apache.zookeeper.server.NettyServerCnxnFactory"
        values["ssl.keyStore.location"] = str(settings.tls.key_and_certificate)
        values["ssl.keyStore.type"] = "PEM"
        values["ssl.trustStore.location"] = str(settings.tls.authorities)
        values["ssl.trustStore.type"] = "PEM"
        values["ssl.clientAuth"] = "need" if settings.tls.requires_client_certificate else "none"
        values["ssl.hostnameVerification"] = "false"
    values |= settings.extra
    return "".join(f"{name}={value}\n" for name, value in values.items())


class ZooKeeperServer:
    """A ZooKeeper process that keeps its data, configuration and log in one directory."""

    def __init__(
        self, folder: Path, *, port: int, host: str = HOST, settings: Settings | None = None
    ) -> None:
        """Configure the server without starting it or writing any files."""
        self.folder = folder
        self.host = host
        self.port = port
        self.settings = settings or Settings()
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        """The client address, as `HOST:PORT`."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def data(self) -> Path:
        """The directory of the server's snapshots and transaction logs."""
        return self.folder / "data"

    @property
    def log_path(self) -> Path:
        """The file that collects the server's stdout and stderr across all restarts."""
        return self.folder / "zookeeper.log"

    @property
    def pid(self) -> int:
        """The process id. The server must have been started."""
        assert self._process is not None, "not started"
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """True if the process is alive, even if it is paused."""
        return self._process is not None and self._process.poll() is None

    def start(self, deadline_s: float = START_DEADLINE_S) -> None:
        """Start the server and wait until it is ready.

        Raises:
            ZooKeeperFailed: Java or a jar is missing, the port is in use, or the server exited or
                missed the deadline.
        """
        assert not self.is_running, "ZooKeeper is already running"
        command = self._command()
        if not is_free(self.port, self.host):
            # Otherwise another server on this port would answer the readiness probe.
            raise ZooKeeperFailed(
                f"address already in use: {self.address}", hint="choose another port"
            )
        self.data.mkdir(parents=True, exist_ok=True)
        config = self.folder / "zoo.cfg"
        config.write_text(config_text(self.data, self.host, self.port, self.settings))
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                [*command, str(config)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Keep the terminal's Ctrl-C away from the child, so that the parent can stop it.
                start_new_session=True,
                preexec_fn=child_preexec_fn(),  # noqa: PLW1509 the function takes no locks
            )
        deadline = monotonic() + deadline_s
        while monotonic() < deadline:
            if self.serves():
                return
            if self.wait(_POLL_S):
                raise self.failed(f"ZooKeeper exited with code {self._process.returncode}")
        self.kill()
        raise self.failed(f"ZooKeeper was not ready on {self.address} within {deadline_s:.0f} s")

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for the process to exit. Return False on timeout."""
        if self._process is None:
            return True
        return wait_for_exit(self._process, timeout_s)

    def stop(self) -> None:
        """Send SIGTERM if the process is running, and kill it if it has not exited after 10 s."""
        self._signal(signal.SIGTERM)
        if not self.wait(STOP_DEADLINE_S):
            self.kill()

    def kill(self) -> None:
        """Send SIGKILL if the process is running, and wait for it to exit."""
        self._signal(signal.SIGKILL)
        self.wait()

    def serves(self) -> bool:
        """Return True if the server is ready for clients.

        The probe uses `srvr`, because ZooKeeper answers `ruok` before it has loaded its data.
        """
        try:
            return "\nMode: " in self.four_letter("srvr", _PROBE_DEADLINE_S)
        except OSError, ValueError:
            return False

    def four_letter(self, word: str, deadline_s: float = _RESPONSE_DEADLINE_S) -> str:
        """Send a four-letter command and return the response.

        Raises:
            OSError: The server is unreachable, timed out, or rejected the TLS client certificate.
        """
        with socket.create_connection((self.host, self.port), deadline_s) as plain:
            if self.settings.tls is None:
                return _send_command(plain, word)
            with _client_tls_context(self.settings.tls).wrap_socket(plain) as connection:
                return _send_command(connection, word)

    def log(self) -> str:
        """Return the last lines of the server's log."""
        if not self.log_path.exists():
            return ""
        lines = self.log_path.read_text(errors="replace").splitlines()
        return "\n".join(lines[-SHOWN_LOG_LINES:])

    def _command(self) -> list[str]:
        java = find_java()
        return [
            java,
            f"-Xmx{self.settings.heap}",
            # With this collector and compiler, the JVM starts in a third of the default time.
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            # Otherwise the JVM writes statistics to a memory-mapped file in /tmp, and a busy disk
            # pauses all its threads until the page is written.
            "-XX:+PerfDisableSharedMem",
            # Set an explicit path for crash reports. The JVM keeps our working directory, so that
            # relative paths from the user stay valid.
            f"-XX:ErrorFile={self.folder / 'java-error-%p.log'}",
            "-Dorg.slf4j.simpleLogger.showDateTime=true",
            "-Dorg.slf4j.simpleLogger.dateTimeFormat=HH:mm:ss.SSS",
            "-Dzookeeper.jmx.log4j.disable=true",
            "-Djava.awt.headless=true",
            "-cp",
            os.pathsep.join(find_class_path()),
            MAIN_CLASS,
        ]

    def _signal(self, number: int) -> None:
        if self._process is not None and self.is_running:
            self._process.send_signal(number)

    def failed(self, message: str) -> ZooKeeperFailed:
        """Build an error with `message` and the last lines of the log."""
        return ZooKeeperFailed(message, hint=f"read {self.log_path}", log=self.log())


def _send_command(connection: socket.socket, word: str) -> str:
    connection.sendall(word.encode())
    response = bytearray()
    while chunk := connection.recv(65_536):
        response += chunk
    return response.decode()


def _client_tls_context(tls: Tls) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(tls.authorities))
    context.check_hostname = False  # the server is addressed by loopback IP and port
    context.load_cert_chain(str(tls.client_certificate))
    return context
