"""Windows as a fixture: imitated in the gate, and a real Windows Python in Wine under `peers`."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from tests.compat.platforms.wine import PACKAGES, WindowsPython
from tests.fixtures import without_linux
from tests.fixtures.software import require

RINGLOG = (
    "import sys; from ringlog.tools.cli import main; sys.argv[0] = 'ringlog'; sys.exit(main())"
)
CTRL_C = """
import os, signal, threading, time

def press_ctrl_c():  # Windows runs the signal's C handler on a thread of its own
    while not os.path.exists("ctrl-c"):
        time.sleep(0.05)
    signal.raise_signal(signal.SIGINT)

threading.Thread(target=press_ctrl_c, daemon=True).start()
"""


class Windows:
    """Runs Python programs and `ringlog` commands in `folder`."""

    def __init__(self, python, variables, folder):
        self.python = python
        self.variables = dict(variables)
        self.folder = folder

    def use(self, broker):
        self.variables["RINGLOG_BOOTSTRAP_SERVERS"] = broker.address
        if broker.credentials:
            shutil.copy(broker.credentials, self.folder / "my key.key")
            self.variables["RINGLOG_CREDENTIALS"] = "my key.key"

    @contextmanager
    def starting(self, code, *arguments):
        """Yield a process that `press_ctrl_c` interrupts, and kill it after the block."""
        with ExitStack() as stack:
            process = subprocess.Popen(
                [*self.python, CTRL_C + code, *map(str, arguments)],
                cwd=self.folder,
                env=os.environ | self.variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            yield process

    def press_ctrl_c(self):
        (self.folder / "ctrl-c").touch()

    def run(self, code, *arguments, status=0):
        """Return standard output, or standard error if `status` is not 0."""
        with self.starting(code, *arguments) as process:
            output, errors = process.communicate()
        assert process.returncode == status, (output + errors).decode(errors="replace")
        return (errors if status else output).decode()

    def ringlog(self, *arguments, status=0):
        return self.run(RINGLOG, *arguments, status=status)


@pytest.fixture(scope="session")
def windows_python():
    require(*PACKAGES)
    if shutil.which("micromamba") is None:
        pytest.skip("needs micromamba, for a Windows Python")
    return WindowsPython()


@pytest.fixture
def wine(windows_python, tmp_path):
    with windows_python.server():
        yield Windows([*windows_python.command, "-c"], windows_python.variables, tmp_path)


@pytest.fixture(params=["imitation", pytest.param("wine", marks=pytest.mark.peers)])
def windows(request, tmp_path):
    if request.param == "wine":
        return request.getfixturevalue("wine")
    return Windows([sys.executable, without_linux.__file__, "windows"], {}, tmp_path)
