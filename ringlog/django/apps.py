"""The app's configuration."""

from django.apps import AppConfig
from django.core import checks


class RinglogConfig(AppConfig):
    """Gives the app the label `ringlog`, since the default would be `django`."""

    name = "ringlog.django"
    label = "ringlog"

    def ready(self) -> None:
        """Register the system check."""
        from ringlog.django.checks import check_database  # it needs the models

        checks.register(check_database)
