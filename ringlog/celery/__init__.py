"""Celery on ringlog. Importing this package registers the kombu transport `ringlog://`.

import ringlog.celery
app = Celery(broker="ringlog://127.0.0.1:5555")
"""

from importlib.util import find_spec

from ringlog._extras import install_command

try:
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as error:
    raise ImportError(f"ringlog.celery needs Celery: run {install_command('celery')}") from error

TRANSPORT_ALIASES["ringlog"] = "ringlog.celery.transport:Transport"

if find_spec("celery") is not None:  # kombu also works alone
    from celery.signals import celeryd_after_setup, worker_init

    from ringlog.celery.worker import prepare_worker, warn_at_start

    worker_init.connect(prepare_worker)
    celeryd_after_setup.connect(warn_at_start)
