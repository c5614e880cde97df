"""The outbox and a store for `idempotent`, as a Django app. Add it to `INSTALLED_APPS`."""

from ringlog.django import outbox
from ringlog.django.store import DjangoStore

__all__ = ["DjangoStore", "outbox"]
