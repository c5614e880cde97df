"""One broker: everything is made, started, stopped and taken apart here.

Owns the order of start and stop, and the exit code. Must not know what a request means.

    start    lock the data directory -> bind -> registry (in a cluster: registered there), marks
             -> core opens the partitions -> requests are read, "listening on" is announced
    stop     writes are refused -> core answers waiters, flushes, closes the logs -> replies
             leave -> threads end -> lock released -> exit 0
    fatal    requests are left unread -> waiters get STORAGE_FAILED -> replies leave -> exit 1

Invariants:
    SV1 Nothing of the data directory is touched without its lock.
    SV2 No request is read before the core has started, nor after a fatal error.
    SV3 Exit code 0 means that every log was closed with a clean mark.
    SV4 A stop ends within `stop_timeout_ms`, or by force a few seconds later, also when the reactor
        is stuck. A second signal ends it at once.
    SV5 Want of a descriptor ends no broker: who opens a file waits, at most until the broker ends.
        Connections over the caps are ended meanwhile, and while a start waits for its registry.
    SV6 Under `run` no thread waits for whoever reads the output (`broker.runtime.stdio`).
"""

import contextlib
import gc
import logging
import os
import random
import signal
import socket
import sys
import threading
from collections.abc import Callable

from ringlog import __version__
from ringlog.broker.cluster.bootstrap import open_data, open_registry
from ringlog.broker.cluster.context import Context
from ringlog.broker.config.broker import BrokerConfig
from ringlog.broker.config.endpoint import Endpoint
from ringlog.broker.core import BrokerCore
from ringlog.broker.handlers.broker import versions_handler
from ringlog.broker.network.dispatch import Dispatcher
from ringlog.broker.network.internal_client import ClientCourier, own_address
from ringlog.broker.network.io_runtime import BrokerShell
from ringlog.broker.network.reactor import Reactor
from ringlog.broker.peers.transport import Peers
from ringlog.broker.runtime import stdio
from ringlog.broker.runtime.error_codes import is_known
from ringlog.broker.runtime.flusher import Flusher
from ringlog.broker.runtime.interface import Core
from ringlog.broker.runtime.links import NoPeers
from ringlog.broker.runtime.process_limits import (
    connection_cap,
    end_process_in,
    hear_signals,
    limit_arenas,
    raise_file_limit,
)
from ringlog.broker.runtime.ready_file import ReadyFile
from ringlog.broker.runtime.timers import HeapTimer
from ringlog.broker.runtime.workers import Workers
from ringlog.client.errors import BrokerError, BrokerStopping, StorageFailed
from ringlog.client.protocol.messages import ApiKey
from ringlog.client.runtime.interpreter import check_runtime
from ringlog.registry.errors import RegistryAway
from ringlog.registry.interface import Registry
from ringlog.registry.model import BrokerInfo
from ringlog.storage.errors import StorageError
from ringlog.storage.fs.local import RealDirectory
from ringlog.storage.state.data_directory import DataDirectory, draw_uuid
from ringlog.storage.state.durable_marks import DurableMarks

SWITCH_INTERVAL_S = 0.0005
"""How long a thread may keep the interpreter from the reactor (Python's default: 5 ms)."""

LAST_REPLIES_MS = 1000
"""How long the end waits for peers to take replies."""

AT_ONCE_S = 0.1
"""How long a second signal waits for lines that are not written yet."""

EXIT_OK = 0
EXIT_FAILED = 1

_log = logging.getLogger(__name__)


class Server:
    """A broker of this process. `serve` runs it; `start` and `stop` do so on a thread.

    Life: new -> `serve` (opening, serving, stopping) -> ended. Used once.
    """

    def __init__(
        self,
        config: BrokerConfig,
        *,
        build_core: Callable[[Context], Core] = BrokerCore,
        announce: Callable[[str], None] = _log.info,
        give_up: Callable[[float], None] | None = None,
    ) -> None:
        """Make a broker that has touched nothing yet.

        Args:
            config: its settings.
            build_core: makes partitions and handlers.
            announce: gets the lines a person should see at start.
            give_up: told once, when an end is asked for, after how many seconds to force it:
                `stop_timeout_ms` and a little, for a disk may never answer.

        Raises:
            UnsupportedRuntime: no GIL, or patched threads.
        """
        check_runtime()
        self._config = config
        self._build_core = build_core
        self._announce = announce
        self._give_up = give_up
        self._ready_file = ReadyFile(config.ready_file, self._keep_trying)
        self._thread: threading.Thread | None = None
        self._ready = threading.Event()
        self._started = False
        self._stopping = False
        self._ended = False
        self._stop_asked = threading.Event()
        self._exit_code = EXIT_OK
        self._expiry: HeapTimer | None = None
        self._directory: RealDirectory | None = None
        self._data: DataDirectory | None = None
        self._registry: Registry | None = None
        self._peers: Peers | None = None
        self._marks: DurableMarks | None = None
        self._flusher: Flusher | None = None
        self._core: Core | None = None
        self._dispatcher: Dispatcher | None = None
        self._reactor = Reactor(config)
        self._workers = Workers(self._reactor.post, threads=config.worker_threads)
        self.failure: Exception | None = None
        """Why it did not start, or ended with a code other than 0."""
        self.first_fatal: Exception | None = None
        """What `fatal` was told first; a reactor that is stuck never makes it the `failure`."""
        self.endpoint: Endpoint | None = None
        """Address that is bound; None before."""

    # -- For whoever runs it -------------------------------------------------------------

    def serve(self) -> int:
        """Run until stopped; gives the exit code. A failed start is in `failure`."""
        try:
            self._open()
            self._reactor.run()
        # Every reason not to start ends the same way: taken apart, and told in one line.
        except Exception as error:  # noqa: BLE001
            if not (self._stop_asked.is_set() and isinstance(error, RegistryAway)):
                self._note_failure(error)
        finally:
            self._take_apart()
            if self.failure is None:
                _log.info("stopped")  # a failure has its own line
            self._ready.set()
        return self._exit_code

    def start(self, timeout: float = 30.0) -> Endpoint:
        """Serve on a thread of its own; returns once requests are served.

        Raises:
            RinglogError, StorageError: the broker cannot start.
            TimeoutError: it does not start in `timeout` seconds.
        """
        self._thread = threading.Thread(target=self.serve, name="ringlog-broker", daemon=True)
        self._thread.start()
        if not self._ready.wait(timeout):
            raise TimeoutError(f"the broker did not start within {timeout} s")
        if self.failure is not None:
            raise self.failure
        assert self.endpoint is not None
        return self.endpoint

    def stop(self, timeout: float = 30.0) -> int:
        """Stop gracefully and wait; gives the exit code. For brokers begun by `start`.

        Raises:
            TimeoutError: it does not end in `timeout` seconds.
        """
        self.request_stop()
        return self.wait(timeout)

    def wait(self, timeout: float = 30.0) -> int:
        """Wait for the end; gives the exit code. Raises TimeoutError."""
        if self._thread is not None:
            self._thread.join(timeout)
            if self._thread.is_alive():
                raise TimeoutError(f"the broker did not end within {timeout} s")
        return self._exit_code

    def request_stop(self) -> None:
        """Begin a graceful stop. Any thread."""
        self._arm_give_up()  # here: the reactor may never get to it
        self._stop_asked.set()
        self._reactor.post(self._begin_stop)

    def fatal(self, error: Exception) -> None:
        """Stop because of `error` (`broker.runtime.interface.Shell.fatal`). Any thread."""
        self.first_fatal = self.first_fatal or error
        self._arm_give_up()
        self._reactor.post(lambda: self._begin_fatal(error))

    # -- Start ---------------------------------------------------------------------------

    def _open(self) -> None:
        config = self._config
        self._reactor.on_broken = self._begin_fatal
        rng = random.SystemRandom()
        directory = RealDirectory(
            config.data_dir, handle_limit=config.max_open_files, keep_trying=self._keep_trying
        )
        self._directory = directory
        data = self._data = open_data(config, directory, rng, self._stop_asked.is_set)
        self._ready_file.withdraw()
        self._reactor.limit_connections(connection_cap(config, raise_file_limit()))
        bound = self.endpoint = self._reactor.bind(config.listen_endpoint)
        me = self._introduce(data, str(config.advertise_endpoint or bound), rng)
        registry = self._registry = open_registry(config, data, me, rng, self._gives_up_waiting)
        # Only now: a directory with marks and without a registry has lost it.
        self._marks = DurableMarks.open(directory)
        shell = BrokerShell(self._reactor, self._workers, self.fatal)
        self._flusher = Flusher(
            self._reactor.post,
            flush_marks=self._marks.flush,
            on_failure=self.fatal,
            sync_threads=config.sync_threads,
        )
        self._flusher.start()
        shell.attach(self._flusher)
        context = Context(
            config=config,
            shell=shell,
            registry=registry,
            directory=directory,
            marks=self._marks,
            cluster_id=data.identity.cluster_id,
            broker_id=data.identity.broker_id,
            directory_id=data.identity.directory_id,
            listen=str(bound),
            advertise=me.endpoint,
            started_ms=self._reactor.now_ms(),
            rng=rng,
            boot_id=me.boot_id,
            links=self._peers or NoPeers(),
            courier=ClientCourier(shell, lambda: [own_address(str(bound), me.endpoint)]),
        )
        self._core = self._build_core(context)
        self._dispatcher = self._make_dispatcher(context, self._core)
        self._core.start(self._core_started)

    def _keep_trying(self) -> bool:
        """Whether to wait on for a descriptor (SV5). Any thread; at a start the reactor's too."""
        if self._ended or (self._stop_asked.is_set() and not self._started):
            return False
        self._make_room()
        return True

    def _gives_up_waiting(self) -> bool:
        """Asked again and again by a start that waits for its registry, with both ports bound."""
        self._make_room()
        return self._stop_asked.is_set()

    def _make_room(self) -> None:
        """End connections over the caps if it is the reactor's own thread that waits."""
        if self._reactor.is_own_thread():
            self._reactor.count_connections()
            # No greeting is read meanwhile.
            self._reactor.connections.end_trials(self._reactor.monotonic_ms(), at_once=True)
            if self._peers is not None:
                self._peers.count_connections()

    def _introduce(self, data: DataDirectory, advertise: str, rng: random.Random) -> BrokerInfo:
        """What the others are told of this broker; in a cluster its peer listener is bound."""
        config = self._config
        peer_endpoint = ""
        if config.zookeeper:
            self._peers = Peers(self._reactor, config)
            peer_bound = self._peers.bind(config.peer_listen_endpoint)
            peer_endpoint = str(config.peer_endpoint(peer_bound))
        return BrokerInfo(
            broker_id=config.broker_id,
            endpoint=advertise,
            rack=config.rack_on(socket.gethostname()),
            peer_endpoint=peer_endpoint,
            boot_id=draw_uuid(rng),
            directory_id=data.identity.directory_id,
            weight=config.weight,
            software_version=__version__,
        )

    def _make_dispatcher(self, context: Context, core: Core) -> Dispatcher:
        handlers = dict(core.handlers())
        handlers[ApiKey.VERSIONS] = versions_handler(context, {*handlers, ApiKey.VERSIONS})
        return Dispatcher(
            handlers,
            self._reactor.sessions,
            now_ms=self._reactor.now_ms,
            monotonic_ms=self._reactor.monotonic_ms,
            is_connected=self._reactor.connections.is_connected,
        )

    def _core_started(self, error: Exception | None) -> None:
        if error is not None:
            self._begin_fatal(error)
            return
        if self._stopping:
            return
        self._started = True
        assert self._dispatcher is not None
        assert self._data is not None
        self._reactor.receive_from(self._dispatcher.on_message, self._dispatcher.on_oversized)
        self._announce(f"data directory {self._data.directory.path}")
        self._announce("flush policy majority: an acknowledged record is on disk")
        self._announce(f"listening on {self.endpoint}")
        self._ready_file.announce(str(self.endpoint))
        self._ready.set()

    # -- End -----------------------------------------------------------------------------

    def _begin_stop(self) -> None:
        if self._stopping:
            return
        self._stopping = True
        _log.info("stopping")
        deadline_ms = self._reactor.monotonic_ms() + self._config.stop_timeout_ms
        self._expiry = self._reactor.call_at(deadline_ms, self._stop_expired)
        self._ready_file.withdraw()
        # The loop runs: `_open` has made both. The core may still be starting.
        assert self._dispatcher is not None
        assert self._core is not None
        self._dispatcher.stopping = True
        self._core.stop(self._send_last_replies)

    def _stop_expired(self) -> None:
        self._note_failure(
            BrokerStopping(
                f"the stop took longer than stop_timeout_ms = {self._config.stop_timeout_ms}",
                hint="the next start re-reads what was not flushed; nothing acknowledged is lost",
            )
        )
        self._abandon(BrokerStopping("the broker is shutting down", hint="try again in a moment"))

    def _begin_fatal(self, error: Exception) -> None:
        if self.failure is not None:
            # Something broke while the waiters were told: enough.
            self._reactor.end()
            return
        self._note_failure(error)
        if not is_known(error):
            _log.error("a bug of the broker, please report it", exc_info=error)
        self._abandon(
            StorageFailed(
                f"the broker stops: {error}",
                hint="it is unknown whether the request was stored; another broker or a restart "
                "will tell",
            )
        )

    def _abandon(self, error: BrokerError) -> None:
        self._stopping = True
        self._arm_give_up()
        self._reactor.stop_receiving()
        if self._core is not None and self._started:
            self._core.abandon(error)
        self._send_last_replies()

    def _send_last_replies(self) -> None:
        """End the loop once all replies have left, or after `LAST_REPLIES_MS`."""
        if self._expiry is not None:
            self._expiry.cancel()
        give_up_ms = self._reactor.monotonic_ms() + LAST_REPLIES_MS

        def look() -> None:
            now_ms = self._reactor.monotonic_ms()
            if not self._reactor.sessions.unsettled or now_ms >= give_up_ms:
                self._reactor.end()
            else:
                self._reactor.call_at(now_ms + 5, look)

        look()

    def _arm_give_up(self) -> None:
        give_up, self._give_up = self._give_up, None
        if give_up is not None:
            give_up((self._config.stop_timeout_ms + 2 * LAST_REPLIES_MS) / 1000)

    def _note_failure(self, error: Exception) -> None:
        if self.failure is None:
            self.failure = error
        self._exit_code = EXIT_FAILED

    def _take_apart(self) -> None:
        """Release everything, in the reverse order of `_open`. The lock goes last (SV1)."""
        self._ended = True
        if self._data is not None:  # else the file may be that of the broker that has the lock
            with contextlib.suppress(StorageError):
                self._ready_file.withdraw()
        self._workers.close()
        if self._registry is not None:
            self._registry.close()
        if self._peers is not None:
            self._peers.close()
        if self._flusher is not None:
            self._flusher.close()
            if self._flusher.failure is not None:
                self._note_failure(self._flusher.failure)
        self._reactor.close()
        if self._marks is not None:
            self._marks.close()
        if self._directory is not None:
            self._directory.close_files()  # only now is no worker reading a segment
        if self._data is not None:
            self._data.close()


def run(config: BrokerConfig) -> int:
    """Run a broker in this process until a signal ends it; gives the exit code.

    SIGTERM, SIGINT and the SIGHUP of a terminal that is closed stop gracefully; a second SIGTERM or
    SIGINT ends the process at once.
    """
    limit_arenas()
    stdio.divert()
    logging.basicConfig(
        level=config.log_level.upper(),
        format="%(asctime)s %(levelname)s %(name)s: %(message)s",
        stream=sys.stderr,
    )
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    # Modules live as long as the process. Measured: a full collection over them takes 15 ms.
    gc.freeze()

    def give_up(wait_s: float) -> None:
        end_process_in(wait_s, lambda: _tell(server.failure or server.first_fatal))

    server = Server(config, announce=_say, give_up=give_up)
    numbers = [signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as `nohup` wants it
        numbers.append(signal.SIGHUP)
    # One handler for all: a SIGINT after a SIGTERM is the second signal.
    hear_signals(numbers, _signal_handler(server))
    code = server.serve()
    _tell(server.failure)
    # All is closed. The interpreter's last collection would take seconds over many partitions.
    gc.freeze()
    return code


def _tell(failure: Exception | None) -> None:
    if failure is not None:
        hint = getattr(failure, "hint", "")
        cause = getattr(failure, "cause", str(failure))
        sys.stderr.write(f"ringlog broker: {cause}{f'; {hint}' if hint else ''}\n")


def _signal_handler(server: Server) -> Callable[[int], None]:
    asked = False

    def on_signal(number: int) -> None:
        nonlocal asked
        # Shells and the kernel both say that a terminal is gone: nobody insists by that.
        if asked and number != signal.SIGHUP:
            # Somebody insists: no clean marks, the next start recovers.
            stdio.drain(AT_ONCE_S)
            os._exit(128 + number)
        asked = True
        server.request_stop()

    return on_signal


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
