"""Runs the application of `celery_app.py` and its workers, on ringlog or on Redis."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

from ringlog.celery.hub import Hub
from tests.features.celery_transport.celery_app import make_app
from tests.fixtures.paths import ROOT
from tests.fixtures.waiting import until

CELERY = (sys.executable, "-m", "celery")


class Shop:
    def __init__(self, broker, folder, scheme="ringlog", **options):
        self.broker = broker
        self.folder = folder
        self.is_redis = scheme == "redis"
        self.url = f"{scheme}://{broker.address}"
        self.options = options
        self.app = make_app(self.url, folder, **options)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.app.close()
        while Hub._hubs:  # or they would keep reconnecting during later tests
            hub = Hub._hubs.popitem()[1]
            with suppress(TimeoutError):  # it drops an unconfirmed task
                hub.link.producer.close(0)
            if hub.mailboxes._reader is not None:
                hub.mailboxes._reader.close(0)

    def send(self, name, *arguments, **options):
        return self.app.tasks[name].apply_async(arguments, **options)

    def runs(self, name):
        path = self.folder / name
        return list(map(float, path.read_text().split())) if path.exists() else []

    def was_received(self, result):
        return (self.folder / f"received-{result.id}").exists()

    def kill_broker(self):
        self.broker.stop(signal.SIGKILL) if self.is_redis else self.broker.kill()

    def start_broker(self):
        self.broker.start() if self.is_redis else self.broker.restart()

    @contextmanager
    def worker(self, name="one", *options, program=CELERY, **variables):
        variables = {
            "SHOP_URL": self.url,
            "SHOP_FOLDER": str(self.folder),
            "SHOP_OPTIONS": json.dumps(self.options),
            "C_FORCE_ROOT": "1",
        } | variables
        process = subprocess.Popen(
            [*program, "-A", "celery_app", "worker", "-c2", "-n", f"{name}@test", *options],
            cwd=ROOT / "tests/features/celery_transport",
            env=os.environ | variables,
            start_new_session=True,
        )
        try:
            until((self.folder / f"ready-{name}@test").exists)
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
