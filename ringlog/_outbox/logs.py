"""The logger of the outbox and its relay."""

import logging

from ringlog._logs import contain_errors

log = contain_errors(logging.getLogger("ringlog.outbox"))
