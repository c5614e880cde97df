"""The app's configuration."""

from django.apps import AppConfig


class RinglogConfig(AppConfig):
    """Gives the app the label `ringlog`, since the default would be `django`."""

    name = "ringlog.django"
    label = "ringlog"
