"""Celery on ringlog. Importing this package registers the kombu transport `ringlog://`.

import ringlog.celery
app = Celery(broker="ringlog://127.0.0.1:5555")
"""

try:
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as error:
    raise ImportError("ringlog.celery needs Celery: run pip install 'ringlog[celery]'") from error

TRANSPORT_ALIASES["ringlog"] = "ringlog.celery.transport:Transport"
