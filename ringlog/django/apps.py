"""The app's configuration."""

from django.apps import AppConfig
from django.core import checks
from django.db import connections
from django.db.backends.signals import connection_created

from ringlog.django import other_writes


class RinglogConfig(AppConfig):
    """Gives the app the label `ringlog`, since the default would be `django`."""

    name = "ringlog.django"
    label = "ringlog"

    def ready(self) -> None:
        """Register the system check, and follow the writes if there are several databases."""
        from ringlog.django.checks import check_database  # it needs the models

        checks.register(check_database)
        connection_created.connect(other_writes.follow)
        for connection in connections.all(initialized_only=True):
            other_writes.follow(connection)
