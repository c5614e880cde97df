"""One ZooKeeper server as a child process: found, configured, started, asked, ended.

Owns: where Java and ZooKeeper's jars are, the class path, the configuration file, the four-letter
words. Serves `tools/zookeeper` (in the foreground, for a user), `tools/cluster` and the tests.
Needs nothing but the standard library, so that it runs before anything is installed. Must not
know what is kept in ZooKeeper.

Source: ZooKeeper administrator's guide 3.8 (configuration, four letter words, TLS).
"""

import os
import shutil
import signal
import socket
import ssl
import subprocess
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ringlog.tools.launch.errors import ProcessFailed
from ringlog.tools.launch.ports import HOST, is_free
from ringlog.tools.launch.signals import tie

DEBIAN_JARS = Path("/usr/share/java")
HOME_VARIABLE = "ZOOKEEPER_HOME"
CONFIG_VARIABLE = "ZOOCFGDIR"
INSTALL = "sudo apt-get install -y --no-install-recommends default-jre-headless libzookeeper-java"
MAIN_CLASS = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
START_DEADLINE_S = 60.0
STOP_DEADLINE_S = 10.0
SHOWN_LOG_LINES = 40
_POLL_S = 0.02
_ANSWER_DEADLINE_S = 5.0
_PROBE_DEADLINE_S = 0.5

# Debian's zookeeper.jar names in its manifest what a server without TLS needs. Netty's codec,
# resolver and shared parts are behind TLS; slf4j-simple makes it write its log.
_DEBIAN_EXTRA = (
    *("netty-codec", "netty-resolver", "netty-transport-native-unix-common"),
    "slf4j-simple",
)


class ZooKeeperFailed(ProcessFailed):
    """ZooKeeper cannot be started, or ended by itself."""


@dataclass(frozen=True)
class Tls:
    """The TLS side of a server; every file is PEM."""

    key_and_certificate: Path
    authorities: Path
    """Who may have signed a client's certificate; `four_letter` trusts the same."""
    client_certificate: Path
    """Key and certificate with which `four_letter` shows itself."""
    asks_clients: bool = True


@dataclass(frozen=True)
class Settings:
    """What the configuration file says; sessions last between 2 and 20 ticks unless given."""

    tick_ms: int = 2_000
    max_session_ms: int | None = None
    connections_per_host: int = 0
    """0: no bound. Many brokers and tools of one host share an address."""
    words: str = "ruok,srvr,stat,mntr"
    """Four-letter words it answers; `*` is all."""
    heap: str = "256m"
    tls: Tls | None = None
    more: Mapping[str, str] = field(default_factory=dict)
    """Lines of the configuration as they are."""


def find_java(environment: Mapping[str, str] = os.environ) -> str:
    """Path of `java`: of JAVA_HOME if that is set, else on PATH.

    Raises:
        ZooKeeperFailed: there is none.
    """
    home = environment.get("JAVA_HOME")
    search = str(Path(home) / "bin") if home else environment.get("PATH", os.defpath)
    java = shutil.which("java", path=search)
    if java is None:
        raise ZooKeeperFailed(
            f"no java in {search}",
            hint=INSTALL,
        )
    return java


def find_class_path(
    environment: Mapping[str, str] = os.environ, debian: Path = DEBIAN_JARS
) -> list[str]:
    """Class path of the server: of ZOOKEEPER_HOME if that is set, else of Debian's packages.

    ZOOKEEPER_HOME is the folder of an unpacked release (jars in it and in `lib`), or any folder
    with the jars. ZOOCFGDIR may name a folder with a configuration of the logging.

    Raises:
        ZooKeeperFailed: no jar of ZooKeeper is there.
    """
    named = environment.get(HOME_VARIABLE)
    settings = environment.get(CONFIG_VARIABLE)
    front = [settings] if settings else []
    if named:
        home = Path(named)
        if not [*home.glob("zookeeper*.jar"), *home.glob("lib/zookeeper*.jar")]:
            raise ZooKeeperFailed(
                f"no zookeeper*.jar in {home} or {home / 'lib'}",
                hint=f"set {HOME_VARIABLE} to the folder of an unpacked ZooKeeper release",
            )
        logging = [str(home / "conf")] if not front and (home / "conf").is_dir() else []
        return [*front, *logging, str(home / "*"), str(home / "lib" / "*")]
    if not (debian / "zookeeper.jar").exists():
        raise ZooKeeperFailed(
            f"ZooKeeper is not installed: no {debian / 'zookeeper.jar'}",
            hint=f"{INSTALL} (elsewhere unpack a release and set {HOME_VARIABLE} to its folder)",
        )
    extra = [debian / f"{name}.jar" for name in _DEBIAN_EXTRA]
    return [*front, str(debian / "zookeeper.jar"), *(str(jar) for jar in extra if jar.exists())]


def config_text(data: Path, host: str, port: int, settings: Settings) -> str:
    """The configuration file of a server of one."""
    secure = settings.tls is not None
    values = {
        "tickTime": str(settings.tick_ms),
        "dataDir": str(data),
        "secureClientPort" if secure else "clientPort": str(port),
        "secureClientPortAddress" if secure else "clientPortAddress": host,
        "maxClientCnxns": str(settings.connections_per_host),
        "admin.enableServer": "false",
        "4lw.commands.whitelist": settings.words,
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
        values["ssl.clientAuth"] = "need" if settings.tls.asks_clients else "none"
        values["ssl.hostnameVerification"] = "false"
    values |= settings.more
    return "".join(f"{name}={value}\n" for name, value in values.items())


class ZooKeeperServer:
    """A server on one folder, which holds its data, configuration and log."""

    def __init__(
        self, folder: Path, *, port: int, host: str = HOST, settings: Settings | None = None
    ) -> None:
        """Nothing is started or written yet."""
        self.folder = folder
        self.host = host
        self.port = port
        self.settings = settings or Settings()
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        """`HOST:PORT` for clients."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def data(self) -> Path:
        """Folder of its snapshots and transaction logs."""
        return self.folder / "data"

    @property
    def log_path(self) -> Path:
        """The file with all that it wrote to its two outputs, over all starts."""
        return self.folder / "zookeeper.log"

    @property
    def pid(self) -> int:
        """Its process id. It must be running."""
        assert self._process is not None, "not started"
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether the process is there; a paused one is."""
        return self._process is not None and self._process.poll() is None

    def start(self, deadline_s: float = START_DEADLINE_S) -> None:
        """Start it and wait until it serves.

        Raises:
            ZooKeeperFailed: Java or a jar is missing, the port is taken, it ended, or it is late.
        """
        assert not self.is_running, "it runs already"
        command = self._command()
        if not is_free(self.port, self.host):
            # Else whoever is there would answer in the place of ours.
            raise ZooKeeperFailed(f"{self.address} is taken", hint="choose another port")
        self.data.mkdir(parents=True, exist_ok=True)
        config = self.folder / "zoo.cfg"
        config.write_text(config_text(self.data, self.host, self.port, self.settings))
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                [*command, str(config)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Ctrl-C in a terminal goes to the whole group: whoever started this ends it.
                start_new_session=True,
                preexec_fn=tie(),  # noqa: PLW1509 it takes no lock
            )
        deadline = time.monotonic() + deadline_s
        while time.monotonic() < deadline:
            if self.serves():
                return
            if self.wait(_POLL_S):
                raise self.failed(f"ZooKeeper ended with exit code {self._process.returncode}")
        self.kill()
        raise self.failed(f"ZooKeeper did not serve on {self.address} in {deadline_s:.0f} s")

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for its end; whether it has ended."""
        if self._process is None:
            return True
        try:
            self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return False
        return True

    def stop(self) -> None:
        """End it in order (SIGTERM); kill it if that takes more than 10 s. No-op when ended."""
        self._signal(signal.SIGTERM)
        if not self.wait(STOP_DEADLINE_S):
            self.kill()

    def kill(self) -> None:
        """Kill it at once (SIGKILL) and wait for its end. No-op when ended."""
        self._signal(signal.SIGKILL)
        self.wait()

    def serves(self) -> bool:
        """Whether it answers clients. `ruok` is no sign: it is answered before the data is read."""
        try:
            return "\nMode: " in self.four_letter("srvr", _PROBE_DEADLINE_S)
        except (OSError, ValueError):
            return False

    def four_letter(self, word: str, deadline_s: float = _ANSWER_DEADLINE_S) -> str:
        """Answer to a four-letter word.

        Raises:
            OSError: it cannot be reached, does not answer in time, or trusts us not (TLS).
        """
        with socket.create_connection((self.host, self.port), deadline_s) as plain:
            if self.settings.tls is None:
                return _ask(plain, word)
            with _trust(self.settings.tls).wrap_socket(plain) as connection:
                return _ask(connection, word)

    def log(self) -> str:
        """The last lines of its log."""
        if not self.log_path.exists():
            return ""
        lines = self.log_path.read_text(errors="replace").splitlines()
        return "\n".join(lines[-SHOWN_LOG_LINES:])

    def _command(self) -> list[str]:
        java = find_java()
        return [
            java,
            f"-Xmx{self.settings.heap}",
            # Starts in a third of the time of the usual compiler and collector.
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            # Else it keeps statistics in a mapped file of /tmp, and a busy disk stops all its
            # threads for as long as the page takes to be written.
            "-XX:+PerfDisableSharedMem",
            # It stays in the current directory, which paths that somebody typed begin at.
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
        """The error that says so, with the end of the log."""
        return ZooKeeperFailed(message, hint=f"read {self.log_path}", log=self.log())


def _ask(connection: socket.socket, word: str) -> str:
    connection.sendall(word.encode())
    answer = bytearray()
    while chunk := connection.recv(65_536):
        answer += chunk
    return answer.decode()


def _trust(tls: Tls) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(tls.authorities))
    context.check_hostname = False  # the port on loopback is the name
    context.load_cert_chain(str(tls.client_certificate))
    return context
