"""Celery on ringlog. Importing this package registers the kombu transport `ringlog://`.

import ringlog.celery
app = Celery(broker="ringlog://127.0.0.1:5555")
"""

from ringlog._extras import install_command

try:
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as error:
    raise ImportError(f"ringlog.celery needs Celery: run {install_command('celery')}") from error

TRANSPORT_ALIASES["ringlog"] = "ringlog.celery.transport:Transport"
