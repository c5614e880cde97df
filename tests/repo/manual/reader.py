"""Follow a page's steps as a reader would: in a terminal, in an empty folder, on free ports."""

import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from ringlog.testing import LocalBroker, LocalCluster
from ringlog.tools.launch.ports import HOST, free_port
from tests.fixtures.clusters import free_base_port
from tests.fixtures.processes import environment
from tests.fixtures.software import ZOOKEEPER, require
from tests.fixtures.terminals import Terminal, visible
from tests.fixtures.waiting import WAIT_TIMEOUT_S, until
from tests.repo.manual import outputs
from tests.repo.manual.steps import Run, Save, Serve

DEFAULT_ADDRESS = "127.0.0.1:5555"
ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
NEEDS_ZOOKEEPER = re.compile(r"ringlog cluster local|test_failover")


class Reader(ExitStack):
    def __init__(self, root, **variables):
        super().__init__()
        self.folder = root / "demo"
        self.folder.mkdir()
        (root / "backup").mkdir()
        self.paths = {
            "/tmp/demo": str(self.folder),
            "/mnt/backup": str(root / "backup"),
            "~/.config": str(root / "config"),
        }
        self.ids = {}
        """The real value of each address and id that the page shows."""
        usual = environment(
            PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            PYTHONUNBUFFERED="1",
            PYTEST_ADDOPTS="",
            TZ="UTC",
            TERM="dumb",  # no styles, and no progress bars
            COLUMNS=str(outputs.COLUMNS),
            NO_PROXY=HOST,
            XDG_CONFIG_HOME=self.paths["~/.config"],
        )
        self.variables = usual | variables
        self.use_address(self.address_for(DEFAULT_ADDRESS))

    def follow(self, step):
        match step:
            case Save():
                path = self.folder / step.name
                path.parent.mkdir(exist_ok=True)
                path.write_text(self.localized(step.text))
            case Serve():
                self.serve(step)
            case Run() if step.command.startswith("export "):
                pairs = self.localized(step.command).split()[1:]
                self.variables.update(pair.split("=") for pair in pairs)
            case Run() if step.keeps_running:
                terminal = self.start(step)[1]
                self.wait_for_output(step, lambda: self.read(terminal), more=outputs.OMITTED)
            case Run() if step.retries:
                self.wait_for_output(step, lambda: self.run(step))
            case Run():
                printed = self.run(step)
                assert step.output is None or self.agrees(step.output, printed), (
                    f"$ {step.command}\nprinted:\n{printed}\nThe page shows:\n{step.output}"
                )

    def use_address(self, address):
        self.ids[DEFAULT_ADDRESS] = address.partition(",")[0]
        self.variables["RINGLOG_BOOTSTRAP_SERVERS"] = address

    def address_for(self, shown):
        return self.ids.setdefault(shown, f"{HOST}:{free_port()}")

    def localized(self, text):
        """Replace the page's addresses, ids and paths with the real ones."""
        text = ADDRESS.sub(lambda found: self.address_for(found[0]), text)
        for shown, real in (self.ids | self.paths).items():
            if not ADDRESS.fullmatch(shown):
                text = text.replace(shown, real)
        return text

    def serve(self, step):
        settings = {name: self.localized(value) for name, value in step.settings.items()}
        for name in settings.keys() & {"broker_key", "credentials"}:
            settings[name] = str(self.folder / settings[name])
        if step.kind == "cluster":
            require(*ZOOKEEPER)
        kind = LocalCluster if step.kind == "cluster" else LocalBroker
        self.use_address(self.enter_context(kind(**settings)).address)
        if "credentials" in settings:
            self.variables["RINGLOG_CREDENTIALS"] = settings["credentials"]

    def command_for(self, step):
        """Return the page's command, with free ports in place of a server's default ports."""
        command = self.localized(step.command)
        if command.startswith("ringlog cluster local"):
            port = free_base_port(3)
            self.use_address(f"{HOST}:{port}")
            return f"{command} --base-port {port}"
        if command.startswith("ringlog broker") and "--listen" not in command:
            return f"{command} --listen {self.ids[DEFAULT_ADDRESS]}"
        return command

    def start(self, step):
        if NEEDS_ZOOKEEPER.search(step.command):
            require(*ZOOKEEPER)
        terminal = self.enter_context(Terminal(outputs.COLUMNS))
        command = f"exec {self.command_for(step)}" if step.keeps_running else self.command_for(step)
        process = subprocess.Popen(
            ["bash", "-o", "pipefail", "-c", command],
            cwd=self.folder,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            stdout=terminal.device,
            stderr=terminal.device,
            start_new_session=True,
        )
        self.callback(stop, process)
        return process, terminal

    def run(self, step):
        process, terminal = self.start(step)
        code = process.wait(2 * WAIT_TIMEOUT_S)
        printed = self.read(terminal)
        if code != step.exit_code:
            assert step.retries, f"$ {step.command}\nexited with {code}:\n{printed}"
            return f"{printed}\nexited with {code}"
        return printed

    def read(self, terminal):
        """Return a command's output, with the paths and the host name that the pages use."""
        text = visible(terminal.read())
        for shown, real in self.paths.items():
            text = text.replace(real, shown)
        return re.sub(rf"(?<=\d  ){re.escape(socket.gethostname())}(?=  )", "laptop", text)

    def agrees(self, shown, printed):
        ids = outputs.match(shown, printed)
        if ids is None:
            # The variables stand in for a reader's defaults, but suggested commands repeat them.
            for flag, name in (("-b", "BOOTSTRAP_SERVERS"), ("--credentials", "CREDENTIALS")):
                if value := self.variables.get(f"RINGLOG_{name}"):
                    printed = re.sub(rf"\s{flag}\s+{re.escape(value)}", "", printed)
            ids = outputs.match(shown, printed)
        for old, new in (ids or {}).items():
            self.ids.setdefault(old, new)
        return ids is not None

    def wait_for_output(self, step, get_output, more=""):
        until(
            lambda: self.agrees(step.output + more, get_output()),
            lambda: f"$ {step.command}\nto print:\n{step.output}\nIt printed:\n{get_output()}",
        )


def stop(process):
    if process.poll() is None:
        process.terminate()
        try:
            process.wait(WAIT_TIMEOUT_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
