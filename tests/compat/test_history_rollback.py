"""Below feature level 7, this release and 0.6.0 continue each other's interrupted rounds."""

import signal
import subprocess

import pytest

from ringlog.tools.broker_process import BrokerProcess
from tests.compat.test_history_upgrade import SMALL_SPANS
from tests.compat.test_mixed_versions import ROOT, RUN_CLI, python
from tests.compat.test_mixed_versions import release as release
from tests.features.backup.conftest import Site, contents
from tests.features.tiering.conftest import (
    create,
    expire_all,
    fill,
    offload,
    pages,
    value_of,
    values_in,
)
from tests.fixtures.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

SETTINGS = {"RINGLOG_RETENTION_CHECK_INTERVAL_MS": "50", "RINGLOG_BACKUP_RETENTION_MS": "1000"}


def killed_before_publication(flag):
    """Return the code of a broker that is killed in its first round after a file is created."""
    return (
        "from ringlog.broker.backup.history import HistoryUpload as H; publish = H.publish; "
        f"H.publish = lambda *a: os.kill(os.getpid(), 9) if os.path.exists({str(flag)!r}) "
        f"else publish(*a); {SMALL_SPANS}"
    )


def run_fatal_round(broker):
    with subprocess.Popen([*python(ROOT, RUN_CLI), "backup", "now", "-b", broker.address]) as asker:
        try:
            until(lambda: broker.exit_code == -signal.SIGKILL)
        finally:
            asker.kill()


@pytest.mark.parametrize("release", ["0.6.0"], indirect=True)
def test_each_release_continues_after_a_kill_of_the_other(release, tmp_path, capfd):
    site, flag, end = Site(tmp_path, capfd), tmp_path / "kill", 0
    for root in (release, ROOT, release, ROOT):
        program = python(root, killed_before_publication(flag))
        options = ("--object-store", site.url)
        broker = BrokerProcess(tmp_path, options, settings=SETTINGS, program=program)
        broker.start()
        try:
            if not end:
                create(broker)
            fill(broker, range(end, end := end + 100))
            offload(broker)
            expire_all(site, broker)
            assert not site.now(broker)["problems"]
            expected = [(p, n, value_of(p, n)) for p in (0, 1) for n in range(end)]
            assert values_in(contents(broker)[0]) == expected
            fill(broker, range(end, end := end + 40))
            flag.touch()
            run_fatal_round(broker)
        finally:
            broker.kill()
        flag.unlink()
    assert not pages(site)
    assert site.run("backup", "verify", "--from", site.url)[0] == 0
